//! Applies a `put-back` plan to the cluster, with ordinary client transactions.

use bytes::Bytes;
use etch_cli::columns::visible;
use etch_cli::progress::Progress;
use etch_cli::{Failure, print_line};
use etch_client::pb::response_op::Response;
use etch_client::{Compare, Error, EtcdError, Op, delete, get, put};
use etch_ctl::Ctl;

use super::Difference;
use super::cluster::Cluster;
use crate::tool::fail;

/// The maximum number of operations in one transaction, which is etcd's default limit.
const TXN_OPS: usize = 128;
/// The size in bytes at which a batch of keys is split into another transaction. It is below etcd's default
/// request limit.
const TXN_BYTES: usize = 1 << 20;

/// The result of trying to put back one key.
#[derive(Clone)]
enum Outcome {
    Done,
    Changed,
    LeaseEnded,
    /// The cluster rejected this key, but may accept other keys.
    Refused(String),
}

#[derive(Default)]
struct Outcomes {
    done: usize,
    left_alone: Vec<(Bytes, String)>,
    has_refused: bool,
}

impl Outcomes {
    fn add(&mut self, key: &Bytes, outcome: Outcome) {
        self.has_refused |= matches!(outcome, Outcome::Refused(_));
        let mut leave = |why: &str| self.left_alone.push((key.clone(), why.into()));
        match outcome {
            Outcome::Done => self.done += 1,
            Outcome::Changed => leave("it has changed meanwhile"),
            Outcome::LeaseEnded => leave("its lease has ended"),
            Outcome::Refused(why) => leave(&why),
        }
    }
}

/// Applies `plan` and prints the result. `since` is the revision from `--unchanged-since`, or 0.
/// `next` is the hint on how to resume, printed if the command stops early.
pub fn run(
    cluster: &Cluster<'_>,
    mut plan: Vec<Difference>,
    since: i64,
    next: &str,
) -> Result<(), Failure> {
    let all = plan.len();
    let mut outcomes = Outcomes::default();
    if since > 0 {
        let mut known = outcomes_since(cluster, &plan, since)?.into_iter();
        plan.retain(|difference| {
            let Some(outcome) = known.next().flatten() else { return true };
            outcomes.add(&difference.key, outcome);
            false
        });
    }
    let written = write(cluster, &plan, &mut outcomes);
    let Outcomes { done, mut left_alone, has_refused } = outcomes;
    left_alone.sort();
    for (key, why) in &left_alone {
        print_line(&format!("! {}  left alone: {why}", visible(key)))?;
    }
    if written.is_err() {
        print_line(&format!("Stopped after {done} of {all}.\n{next}"))?;
        return written;
    }
    print_line(&format!("Done: {done} of {all}."))?;
    match (left_alone.is_empty(), has_refused) {
        (true, _) => Ok(()),
        (false, true) => Err(fail("the cluster has refused some keys")),
        (false, false) => Err(fail("some keys have changed meanwhile, and were left alone")),
    }
}

/// Returns, for each key in `plan`, its outcome if a client or an earlier run has modified the key
/// after revision `since`, and `None` otherwise. A modified key would make its whole transaction
/// fail.
fn outcomes_since(
    cluster: &Cluster<'_>,
    plan: &[Difference],
    since: i64,
) -> Result<Vec<Option<Outcome>>, Failure> {
    let now = cluster.revision(0)?;
    if now == since {
        return Ok(vec![None; plan.len()]);
    }
    let find = |key: &[u8]| plan.binary_search_by(|difference| difference.key[..].cmp(key));
    let mut outcomes: Vec<_> =
        plan.iter().map(|d| (d.seen != 0).then(|| d.outcome(None))).collect();
    // A `mod_revision` comparison cannot detect a key that was created and then deleted again, so
    // look for deletions in the history.
    if plan.iter().any(|difference| difference.seen == 0) {
        cluster.deletions(since, now, |key| {
            if let Ok(at) = find(key) {
                outcomes[at] = Some(plan[at].outcome(None));
            }
        })?;
    }
    cluster.scan(now, |key, value, modified| {
        if let Ok(at) = find(key) {
            outcomes[at] = (modified != plan[at].seen).then(|| plan[at].outcome(Some(value)));
        }
    })?;
    Ok(outcomes)
}

fn write(
    Cluster { ctl, tool, .. }: &Cluster<'_>,
    mut plan: &[Difference],
    outcomes: &mut Outcomes,
) -> Result<(), Failure> {
    let mut progress = Progress::counting("writing", "keys", Some(plan.len() as u64)).or_lines();
    while !plan.is_empty() {
        tool.check_signal()?;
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
        if written.is_ok_and(|response| response.succeeded) {
            outcomes.done += batch.len();
        } else {
            // A single key, or a lower limit on the server, fails the whole transaction, so retry
            // key by key. The `mod_revision` comparisons make the retry safe.
            for difference in batch {
                tool.check_signal()?;
                let key = &difference.key;
                let failed = |why| {
                    fail(format!(
                        "cannot write {}: {why}; repeat the command to continue",
                        visible(key)
                    ))
                };
                outcomes.add(key, difference.write_alone(ctl).map_err(failed)?);
            }
        }
        progress.add(batch.len() as u64);
        plan = rest;
    }
    Ok(())
}

impl Difference {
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

    /// Returns the outcome for a key that was modified after planning and now has the value
    /// `found`.
    fn outcome(&self, found: Option<&[u8]>) -> Outcome {
        let is_wanted = found == self.wanted.as_ref().map(|wanted| &wanted.value[..]);
        if is_wanted { Outcome::Done } else { Outcome::Changed }
    }

    /// Writes this key in a transaction of its own. Returns `Err` only for errors that would affect
    /// the other keys too.
    fn write_alone(&self, ctl: &Ctl) -> Result<Outcome, Error> {
        let txn = ctl.try_ask(async |client| {
            client.txn().when(self.guard()).then(self.op()).otherwise(get(self.key.clone())).await
        });
        match txn {
            Ok(txn) => Ok(match txn.responses.first().and_then(|op| op.response.as_ref()) {
                Some(Response::ResponseRange(range)) => {
                    self.outcome(range.kvs.first().map(|kv| &kv.value[..]))
                }
                _ => Outcome::Done,
            }),
            Err(error) if error.is(EtcdError::LeaseNotFound) => Ok(Outcome::LeaseEnded),
            Err(error) if error.is(EtcdError::PermissionDenied) => {
                Ok(Outcome::Refused(error.to_string()))
            }
            Err(error) if error.reports(EtcdError::RequestTooLarge) => {
                Ok(Outcome::Refused(format!("{error}; raise --max-request-bytes")))
            }
            Err(error) => Err(error),
        }
    }
}
