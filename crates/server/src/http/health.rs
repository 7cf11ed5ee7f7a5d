//! `/health`, `/livez` and `/readyz` with their checks and etcd's texts.

use bytes::Bytes;
use etch_member::serving::Serving;
use etch_os::logging::push_json_string;
use etch_os::{log_debug, log_error, log_warn};
use http::request::Parts;
use http::{Method, Response, StatusCode};

use super::pages::{Alarm, CheckError, Member, Site, guessed_text};
use super::{error, query, text, wrong_method};
use crate::process::role::Role;

const GOOD: &str = r#"{"health":"true","reason":""}"#;

/// One check of `/livez` or `/readyz`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Check {
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
    AutoJoin,
    Replica,
    Stopping,
}

impl Check {
    fn name(self) -> &'static str {
        match self {
            Check::DataCorruption => "data_corruption",
            Check::SerializableRead => "serializable_read",
            Check::LinearizableRead => "linearizable_read",
            Check::NonLearner => "non_learner",
            Check::AutoJoin => "auto_join",
            Check::Replica => "replica",
            Check::Stopping => "stopping",
        }
    }
}

/// The pages of checks, and their checks in the order in which they are shown.
const SETS: [(&str, &[Check]); 2] = [
    ("livez", &[Check::SerializableRead]),
    (
        "readyz",
        &[
            Check::DataCorruption,
            Check::SerializableRead,
            Check::LinearizableRead,
            Check::NonLearner,
            Check::AutoJoin,
            Check::Replica,
            Check::Stopping,
        ],
    ),
];

impl<M: Member> Site<M> {
    /// The health page at `path`, which is already unescaped; `None` for other paths.
    pub(super) async fn health(&self, request: &Parts, path: &str) -> Option<Response<Bytes>> {
        if path == "/health" {
            return Some(self.whole_health(request).await);
        }
        for (set, checks) in SETS {
            let Some(rest) = path.strip_prefix('/').and_then(|path| path.strip_prefix(set)) else {
                continue;
            };
            let exists = |check: &Check| match check {
                Check::AutoJoin | Check::Replica => {
                    self.role.as_ref().and_then(Role::check_name) == Some(check.name())
                }
                // A running member lists the same checks as etcd.
                Check::Stopping => self.member.serving() == Serving::Stopping,
                _ => true,
            };
            let checks: Vec<Check> = checks.iter().copied().filter(exists).collect();
            if rest.is_empty() {
                return Some(self.checks(request, path, set, &checks).await);
            }
            let one = checks.iter().find(|check| rest.strip_prefix('/') == Some(check.name()))?;
            return Some(self.checks(request, path, set, &[*one]).await);
        }
        None
    }

    async fn whole_health(&self, request: &Parts) -> Response<Bytes> {
        if request.method != Method::GET {
            log_warn!(self.log, "/health error", "status-code" => 405);
            return wrong_method();
        }
        let query = query::pairs(request.uri.query());
        let first = query.iter().find(|(name, _)| name == "serializable");
        let serializable = first.is_some_and(|(_, value)| value == "true");
        match self.reason_for_ill_health(&excluded(&query), serializable).await {
            None => {
                self.metrics.server.health_success.inc();
                log_debug!(self.log, "/health OK", "status-code" => 200);
                guessed_text(GOOD)
            }
            Some(reason) => {
                self.metrics.server.health_failures.inc();
                let output = unhealthy(&reason);
                log_warn!(self.log, "/health error", "output" => output, "status-code" => 503);
                error(StatusCode::SERVICE_UNAVAILABLE, &output)
            }
        }
    }

    /// Why the member is unhealthy, if it is. Checks for damage, a stop, alarms and a leader, and then reads.
    async fn reason_for_ill_health(
        &self,
        excluded: &[String],
        serializable: bool,
    ) -> Option<String> {
        // The serializable form is a liveness probe. A restart repairs nothing, and may cost the cluster its quorum.
        if let Some(why) = self.member.damage().filter(|_| !serializable) {
            return Some(format!("DAMAGED: {why}"));
        }
        if !serializable && self.member.serving() == Serving::Stopping {
            return Some("STOPPING".to_owned());
        }
        let alarms = self.member.alarms();
        if let Some(alarm) = alarms.iter().find(|alarm| !excluded.iter().any(|e| e == alarm.name()))
        {
            log_warn!(self.log, "serving /health false due to an alarm", "alarm" => alarm.name());
            return Some(format!("ALARM {}", alarm.name()));
        }
        if !serializable && self.member.leader() == 0 {
            log_warn!(self.log, "serving /health false; no leader");
            return Some("RAFT NO LEADER".to_owned());
        }
        let why = self.read(serializable).await.err()?;
        log_warn!(self.log, "serving /health false; Range fails", "error" => why.to_string());
        Some(format!("RANGE ERROR:{why}"))
    }

    async fn read(&self, serializable: bool) -> Result<(), CheckError> {
        if serializable {
            return self.member.serializable_read();
        }
        let read = self.member.linearizable_read();
        match tokio::time::timeout(self.settings.read_timeout, read).await {
            Ok(result) => result,
            Err(_) => Err(CheckError::TimedOut),
        }
    }

    /// Runs the checks. `exclude` applies only to the page of a whole set.
    async fn checks(
        &self,
        request: &Parts,
        path: &str,
        set: &str,
        checks: &[Check],
    ) -> Response<Bytes> {
        if request.method != Method::GET {
            log_warn!(self.log, "Health request error", "path" => path, "status-code" => 405);
            return wrong_method();
        }
        let query = query::pairs(request.uri.query());
        let is_whole_set = path[1..] == *set;
        let mut excluded = if is_whole_set { excluded(&query) } else { Vec::new() };
        self.warn_of_unknown(checks, &excluded);
        if is_whole_set && self.member.is_observer() {
            excluded.push(Check::NonLearner.name().to_owned());
        }
        let mut reason = String::new();
        let mut good = true;
        for check in checks.iter().filter(|check| !excluded.iter().any(|e| e == check.name())) {
            let name = check.name();
            let failure = self.check(*check).await.err();
            match &failure {
                None => reason.push_str(&format!("[+]{name} ok\n")),
                Some(why) => reason.push_str(&format!("[-]{name} failed: {why}\n")),
            }
            good &= failure.is_none();
            let status = if failure.is_none() { "success" } else { "error" };
            let server = &self.metrics.server;
            server.healthcheck.set([name, set], failure.is_none().into());
            server.healthchecks.add([name, status, set], 1);
        }
        if !good {
            log_error!(
                self.log,
                "Health check error",
                "path" => path,
                "reason" => reason,
                "status-code" => 503,
            );
            return error(StatusCode::SERVICE_UNAVAILABLE, &reason);
        }
        log_debug!(
            self.log,
            "Health check OK",
            "path" => path,
            "reason" => reason,
            "status-code" => 200,
        );
        if !query.iter().any(|(name, _)| name == "verbose") {
            reason.clear();
        }
        reason.push_str("ok\n");
        text(reason)
    }

    fn warn_of_unknown(&self, checks: &[Check], excluded: &[String]) {
        let unknown: Vec<String> = excluded
            .iter()
            .filter(|name| !checks.iter().any(|check| check.name() == *name))
            .map(|name| format!("{name:?}"))
            .collect();
        if !unknown.is_empty() {
            log_warn!(
                self.log,
                "some health checks cannot be excluded",
                "missing-health-checks" => unknown.join(","),
            );
        }
    }

    async fn check(&self, check: Check) -> Result<(), CheckError> {
        match check {
            Check::DataCorruption if self.member.alarms().contains(&Alarm::Corrupt) => {
                Err(CheckError::CorruptAlarm)
            }
            // Fail only if the member refuses clients. A damaged member whose clients no other
            // member can take over must stay in its load balancer's pool.
            Check::DataCorruption => match self.member.serving() {
                Serving::Outvoted | Serving::Damaged => {
                    Err(CheckError::Damaged(self.member.damage().unwrap_or_default()))
                }
                // The other checks cover these states.
                Serving::Removed
                | Serving::Starting
                | Serving::Joining
                | Serving::Stopping
                | Serving::Leaderless
                | Serving::Ready => Ok(()),
            },
            Check::NonLearner if self.member.is_learner() => Err(CheckError::Learner),
            Check::NonLearner => Ok(()),
            // A replica still reports a leader while it briefly switches to another source, and so
            // stays ready.
            Check::Replica if self.member.leader() != 0 => Ok(()),
            // Fail immediately on a replica without a leader, so that a load balancer need not wait
            // for the read timeout.
            Check::LinearizableRead
                if self.member.leader() == 0 && matches!(self.role, Some(Role::Replica(_))) =>
            {
                Err(CheckError::NoReadIndex(etch_api::Error::NoLeader))
            }
            Check::AutoJoin | Check::Replica => match self.role.as_ref().map(Role::process) {
                Some(process) if !process.report.borrow().is_ready => {
                    Err(CheckError::NotReady(process.describe()))
                }
                // The metrics port opens before the member has taken over the client ports.
                Some(process) if process.has_stand_in() => {
                    Err(CheckError::NotReady("the client ports are not open".into()))
                }
                _ => Ok(()),
            },
            Check::Stopping => Err(CheckError::Stopping),
            Check::SerializableRead => self.read(true).await,
            Check::LinearizableRead => self.read(false).await,
        }
    }
}

/// The body of `/health` for a member that is unhealthy.
pub fn unhealthy(reason: &str) -> String {
    let mut output = "{\"health\":\"false\",\"reason\":".to_owned();
    push_json_string(&mut output, reason);
    output + "}"
}

/// The values of `exclude`, each once.
fn excluded(query: &[(String, String)]) -> Vec<String> {
    let mut names: Vec<String> = query
        .iter()
        .filter(|(name, value)| name == "exclude" && !value.is_empty())
        .map(|(_, value)| value.clone())
        .collect();
    names.sort();
    names.dedup();
    names
}
