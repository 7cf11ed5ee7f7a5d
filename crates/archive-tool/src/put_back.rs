//! `etch archive put-back`: compares a moment with a running cluster, and writes the differences as an ordinary client.
//! Not here: selecting keys (`keys`).

use std::collections::BTreeMap;

use bytes::Bytes;
use etch_archive::format_time;
use etch_cli::columns::visible;
use etch_cli::progress::Progress;
use etch_cli::{Failure, Matches, print_line};
use etch_client::pb::response_op::Response;
use etch_client::{Compare, Error, EtcdError, Op, delete, get, put};
use etch_ctl::Ctl;

use crate::keys::{Prefixes, Version};
use crate::tool::{Tool, fail};

/// The limits of one transaction, within etcd's defaults.
const TXN_OPS: usize = 128;
const TXN_BYTES: usize = 1 << 20;
/// Keys that are read at a time from a server without streamed ranges.
const PAGE: u32 = 500;

/// A difference between the moment and the cluster.
struct Difference {
    key: Bytes,
    /// The key at the moment.
    wanted: Option<Version>,
    /// Its `mod_revision` in the cluster; 0 if it is missing.
    seen: i64,
    /// Why it is left alone.
    skip: Option<&'static str>,
}

pub fn run(matches: &Matches) -> Result<(), Failure> {
    // It is more likely a shell variable without a value than a wish to put back every key.
    if matches.list("prefix").iter().any(String::is_empty) {
        return Err(fail("--prefix must not be empty"));
    }
    let (prefixes, tool) = (Prefixes::new(matches), Tool::open(matches)?);
    let (target, ctl) = (tool.locate(&matches.args[0])?, Ctl::new(matches)?);
    let first = prefixes.ranges()[0];
    let read_revision = || {
        let get = ctl.ask(async |client| {
            client.get(first).prefix().count_only().rev(matches.number("unchanged-since")).await
        })?;
        Ok(Some(matches.number("unchanged-since"))
            .filter(|given| *given > 0)
            .unwrap_or(get.header.unwrap_or_default().revision))
    };
    // A wrong endpoint or password shows before the long part.
    read_revision()?;
    let (mark, wanted) = {
        let (_temporary, at) = tool.workspace()?;
        let replay = tool
            .archive
            .replay(&target, &at, &mut tool.meter())
            .map_err(|error| tool.failed(error))?;
        (replay.mark(), prefixes.read(&tool, &replay, true)?)
    };
    drop(tool);
    let revision = read_revision()?;
    let (mut plan, equal) = compare(&ctl, &prefixes, wanted, revision)?;
    choose(&ctl, &mut plan)?;
    plan.iter().try_for_each(|difference| print_line(&difference.line()))?;
    let all = plan.len();
    plan.retain(|difference| difference.skip.is_none());
    let count = |sign| plan.iter().filter(|difference| difference.sign() == sign).count();
    print_line(&format!(
        "From rev:{}, {}: {} to create, {} to change, {} to delete; {equal} equal, {} skipped.",
        mark.revision,
        format_time(mark.time_ms),
        count('+'),
        count('~'),
        count('-'),
        all - plan.len()
    ))?;
    match (plan.is_empty(), matches.is_on("apply")) {
        (true, _) => print_line("There is nothing to do."),
        (false, false) => print_line(&format!(
            "To go on, repeat with rev:{} --apply --unchanged-since {revision}",
            mark.revision
        )),
        (false, true) => apply(&ctl, &plan),
    }
}

/// The differences at a revision of the cluster, in the order of keys, and the number of equal keys.
fn compare(
    ctl: &Ctl,
    prefixes: &Prefixes,
    mut wanted: BTreeMap<Bytes, Version>,
    revision: i64,
) -> Result<(Vec<Difference>, usize), Failure> {
    let (mut plan, mut equal) = (Vec::new(), 0);
    let mut progress = Progress::counting("comparing", "keys", None);
    for prefix in prefixes.ranges() {
        let mut pieces = ctl.client.get(prefix).prefix().rev(revision).stream().page(PAGE);
        while let Some(piece) = ctl.ask(async |_| pieces.next().await.transpose())? {
            progress.add(piece.kvs.len() as u64);
            for kv in piece.kvs.iter().filter(|kv| prefixes.select(&kv.key)) {
                match wanted.remove(&kv.key) {
                    Some(wanted) if wanted.value == kv.value => equal += 1,
                    // A copy, which does not keep the whole response in memory.
                    wanted => plan.push(Difference {
                        key: kv.key.to_vec().into(),
                        wanted,
                        seen: kv.mod_revision,
                        skip: None,
                    }),
                }
            }
        }
    }
    plan.extend(wanted.into_iter().map(|(key, wanted)| Difference {
        key,
        wanted: Some(wanted),
        seen: 0,
        skip: None,
    }));
    plan.sort_by(|a, b| a.key.cmp(&b.key));
    Ok((plan, equal))
}

/// Marks the differences that are left alone.
fn choose(ctl: &Ctl, plan: &mut [Difference]) -> Result<(), Failure> {
    let mut leases = BTreeMap::from([(0, true)]);
    for difference in plan {
        difference.skip = match &difference.wanted {
            None => (!ctl.matches.is_on("delete-extra"))
                .then_some("it is newer; --delete-extra deletes it"),
            Some(_) if difference.seen > 0 && !ctl.matches.is_on("overwrite") => {
                Some("it has another value; --overwrite replaces that")
            }
            Some(Version { lease, .. }) => {
                let is_alive = match leases.get(lease) {
                    Some(known) => *known,
                    None => {
                        ctl.ask(async |client| client.lease_time_to_live(*lease).await)?.ttl >= 0
                    }
                };
                leases.insert(*lease, is_alive);
                // Without its lease, an old lock would be held for ever.
                (!is_alive).then_some("its lease has ended")
            }
        };
    }
    Ok(())
}

fn apply(ctl: &Ctl, mut plan: &[Difference]) -> Result<(), Failure> {
    let (all, mut conflicts) = (plan.len(), Vec::new());
    let mut progress = Progress::counting("writing", "keys", Some(all as u64));
    while !plan.is_empty() {
        let mut bytes = 0;
        let fits = |difference: &&Difference| {
            bytes += difference.size();
            bytes <= TXN_BYTES
        };
        let (batch, rest) =
            plan.split_at(plan.iter().take(TXN_OPS).take_while(fits).count().max(1));
        let written = ctl.try_ask(async |client| {
            client
                .txn()
                .when_all(batch.iter().map(Difference::guard))
                .then_all(batch.iter().map(Difference::op))
                .await
        });
        // One key fails all of its transaction, and so do lower limits of the server. The guards make a retry safe.
        if !written.is_ok_and(|response| response.succeeded) {
            for difference in batch {
                let failed = |why| {
                    fail(format!(
                        "cannot write {}: {why}; repeat the command to go on",
                        visible(&difference.key)
                    ))
                };
                conflicts.extend(
                    difference.write_alone(ctl).map_err(failed)?.map(|why| (&difference.key, why)),
                );
            }
        }
        progress.add(batch.len() as u64);
        plan = rest;
    }
    drop(progress);
    conflicts
        .iter()
        .try_for_each(|(key, why)| print_line(&format!("! {}  left alone: {why}", visible(key))))?;
    print_line(&format!("Done: {} of {all}.", all - conflicts.len()))?;
    if conflicts.is_empty() {
        Ok(())
    } else {
        Err(fail("some keys have changed meanwhile, and were left alone"))
    }
}

impl Difference {
    fn sign(&self) -> char {
        match (&self.wanted, self.seen) {
            (None, _) => '-',
            (Some(_), 0) => '+',
            (Some(_), _) => '~',
        }
    }

    fn line(&self) -> String {
        match self.skip {
            None => format!("{} {}", self.sign(), visible(&self.key)),
            Some(why) => format!("  {}  skipped: {why}", visible(&self.key)),
        }
    }

    fn size(&self) -> usize {
        2 * self.key.len() + self.wanted.as_ref().map_or(0, |wanted| wanted.value.len()) + 64
    }

    fn guard(&self) -> etch_client::Comparison {
        Compare::mod_revision(self.key.clone()).equal(self.seen)
    }

    fn op(&self) -> Op {
        match &self.wanted {
            Some(wanted) => put(self.key.clone(), wanted.value.clone()).lease(wanted.lease).into(),
            None => delete(self.key.clone()).into(),
        }
    }

    /// Returns why the key is left alone, unless it is as wanted afterwards.
    fn write_alone(&self, ctl: &Ctl) -> Result<Option<&'static str>, Error> {
        let txn = ctl.try_ask(async |client| {
            client.txn().when(self.guard()).then(self.op()).otherwise(get(self.key.clone())).await
        });
        let response = match txn {
            Err(error) if error.is(EtcdError::LeaseNotFound) => {
                return Ok(Some("its lease has ended"));
            }
            txn => txn?,
        };
        let found = match response.responses.first().and_then(|op| op.response.as_ref()) {
            Some(Response::ResponseRange(range)) => range.kvs.first().map(|kv| &kv.value),
            _ => return Ok(None),
        };
        Ok((found != self.wanted.as_ref().map(|wanted| &wanted.value))
            .then_some("it has changed meanwhile"))
    }
}
