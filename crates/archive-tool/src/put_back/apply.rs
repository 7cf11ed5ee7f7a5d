//! Applies a `put-back` plan to the cluster, with ordinary client transactions.

use bytes::Bytes;
use etch_cli::columns::visible;
use etch_cli::progress::Progress;
use etch_cli::{Failure, print_line};
use etch_client::EtcdError;
use etch_ctl::plan::{Change, Outcome, Writer};

use super::cluster::Cluster;
use crate::tool::fail;

#[derive(Default)]
struct Outcomes {
    done: usize,
    left_alone: Vec<(Bytes, String)>,
    has_refused: bool,
}

impl Outcomes {
    fn add(&mut self, key: &Bytes, outcome: Outcome) {
        let why = match outcome {
            Outcome::Done => return self.done += 1,
            Outcome::Changed => "it has changed meanwhile".to_owned(),
            Outcome::Refused(error) if error.is(EtcdError::LeaseNotFound) => {
                "its lease has ended".to_owned()
            }
            Outcome::Refused(error) => {
                self.has_refused = true;
                let is_large = error.reports(EtcdError::RequestTooLarge);
                format!("{error}{}", if is_large { "; raise --max-request-bytes" } else { "" })
            }
        };
        self.left_alone.push((key.clone(), why));
    }
}

/// Applies `plan` and prints the result. `since` is the revision from `--unchanged-since`, or 0.
/// `next` is the hint on how to resume, printed if the command stops early.
pub fn run(
    cluster: &Cluster<'_>,
    mut plan: Vec<Change>,
    since: i64,
    next: &str,
) -> Result<(), Failure> {
    let all = plan.len();
    let mut outcomes = Outcomes::default();
    if since > 0 {
        let mut known = outcomes_since(cluster, &plan, since)?.into_iter();
        plan.retain(|change| {
            let Some(outcome) = known.next().flatten() else { return true };
            outcomes.add(&change.key, outcome);
            false
        });
    }
    let written = write(cluster, plan, &mut outcomes);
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
    plan: &[Change],
    since: i64,
) -> Result<Vec<Option<Outcome>>, Failure> {
    let now = cluster.revision(0)?;
    if now == since {
        return Ok(vec![None; plan.len()]);
    }
    let find = |key: &[u8]| plan.binary_search_by(|change| change.key[..].cmp(key));
    let mut outcomes: Vec<_> =
        plan.iter().map(|change| (change.seen != 0).then(|| change.outcome(None))).collect();
    // A `mod_revision` comparison cannot detect a key that was created and then deleted again, so
    // look for deletions in the history.
    if plan.iter().any(|change| change.seen == 0) {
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
    plan: Vec<Change>,
    outcomes: &mut Outcomes,
) -> Result<(), Failure> {
    let mut progress = Progress::counting("writing", "keys", Some(plan.len() as u64)).or_lines();
    let mut writer = Writer::new(ctl);
    plan.into_iter().for_each(|change| writer.add(change));
    tool.check_signal()?;
    while let Some(batch) = writer.next() {
        progress.add(batch.len() as u64);
        batch.into_iter().for_each(|(change, outcome)| outcomes.add(&change.key, outcome));
        if tool.check_signal().is_err() {
            writer.stop();
        }
    }
    tool.check_signal()?;
    writer.error.map_or(Ok(()), |(key, why)| {
        Err(fail(format!("cannot write {}: {why}; repeat the command to continue", visible(&key))))
    })
}
