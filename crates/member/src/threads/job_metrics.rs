//! Metrics and log lines about the node's jobs: applied requests and compactions.

use std::time::{Duration, Instant};

use etch_os::{log_info, log_warn};
use etch_raft_node::{Note, Output};

use super::Context;
use crate::clock::unix_ms;
use crate::inbox::Caller;
use crate::metrics::Op;

pub struct JobMetrics {
    /// A request that takes longer to apply is logged.
    slow_apply: Duration,
    /// The duration of the last job.
    pub job_time: Duration,
    /// When the running compaction made its first step.
    compaction_began: Option<Instant>,
}

impl JobMetrics {
    pub fn new(slow_apply: Duration) -> Self {
        Self { slow_apply, job_time: Duration::ZERO, compaction_began: None }
    }

    /// Records the job that has ended in a turn, if there was one. `notes` is the position of that turn's first note.
    pub fn record(&mut self, out: &mut Output<Caller>, notes: usize, context: &Context) {
        let metrics = &context.metrics;
        let took = self.job_time;
        for (kind, took_ms) in out.own.drain(..) {
            metrics.ops.proposed(kind, None, Duration::from_millis(took_ms));
        }
        self.record_applied(out, context);
        for note in &out.notes[notes..] {
            match note {
                Note::CompactionStep(in_index) => {
                    self.compaction_began.get_or_insert_with(|| Instant::now() - took);
                    metrics.compaction_step(*in_index, took);
                }
                Note::Compacted(revision) => {
                    let total = self.compaction_began.take().map_or(took, |began| began.elapsed());
                    metrics.compacted(total, unix_ms() / 1000);
                    log_info!(
                        context.log,
                        "finished scheduled compaction",
                        "compact-revision" => *revision,
                        "took" => total,
                    );
                }
                _ => {}
            }
        }
    }

    /// A job's time is divided evenly among its requests.
    fn record_applied(&self, out: &mut Output<Caller>, Context { metrics, log, .. }: &Context) {
        let total: u64 = out.applied.iter().map(|(.., count)| count).sum();
        if total == 0 {
            return;
        }
        let each = self.job_time / u32::try_from(total).unwrap_or(u32::MAX);
        if each > self.slow_apply {
            metrics.server.slow_applies.add(total);
            let kinds =
                out.applied.iter().map(|(kind, _, count)| format!("{}:{count}", kind.name()));
            let request = kinds.collect::<Vec<_>>().join(" ");
            log_warn!(
                log,
                "apply request took too long",
                "took" => each,
                "expected-duration" => self.slow_apply,
                "prefix" => "",
                "request" => request,
                "response" => "",
            );
        }
        for (kind, ok, count) in out.applied.drain(..) {
            if let Some(op) = Op::of(kind) {
                metrics.ops.applied(op, ok, each * u32::try_from(count).unwrap_or(u32::MAX), count);
            }
        }
    }
}
