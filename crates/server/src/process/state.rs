//! The state that a process has in every role. It outlives the members that the process starts.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use etch_cluster::health::Resources;
use etch_cluster::{Mode, Report, State};
use etch_config::Config;
use etch_member::Member;
use etch_os::log_at;
use etch_os::logging::{Level, Logger};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use crate::process::tls::TlsFiles;

/// The ports that the member serves. The others are served by `ports::waiting`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MemberPorts {
    /// No member runs.
    None,
    /// The peer and metrics ports.
    Early,
    /// All ports, including the client ports.
    All,
}

/// A server process.
pub struct Process {
    /// The configuration, with the client ports that were bound.
    pub config: Config,
    /// The log.
    pub log: Logger,
    /// The certificates and keys.
    pub tls: TlsFiles,
    /// The state that the role's thread has last reported, and the reason for that state.
    pub report: watch::Sender<Report>,
    /// The ports that the member serves.
    pub member_ports: watch::Sender<MemberPorts>,
    /// How many groups of ports `ports::waiting` still accepts connections on.
    pub stand_ins: AtomicUsize,
    current: Mutex<Current>,
}

/// The mutable part of [`Process`].
#[derive(Default)]
pub struct Current {
    /// A random ID for this incarnation of the process. See [`etch_cluster::Status::instance`].
    pub instance: u64,
    /// The member, from its recovery until it is stopped.
    pub member: Option<Arc<Member>>,
    /// Since when the process is out of service.
    pub waiting_since: Option<Instant>,
    /// The last measurements of the thread `resources`, while a member runs.
    pub resources: Resources,
}

impl Process {
    /// Creates the state of a process that runs no member yet.
    pub fn new(config: Config, log: &Logger, tls: TlsFiles) -> Arc<Self> {
        Arc::new(Self {
            config,
            log: log.clone(),
            tls,
            report: watch::Sender::default(),
            member_ports: watch::Sender::new(MemberPorts::None),
            stand_ins: AtomicUsize::new(0),
            current: Mutex::new(Current { instance: random(), ..Current::default() }),
        })
    }

    /// Locks the mutable state. The caller must release the guard promptly.
    pub fn current(&self) -> MutexGuard<'_, Current> {
        self.current.lock()
    }

    /// Returns the member, from its recovery until it is stopped.
    pub fn member(&self) -> Option<Arc<Member>> {
        self.current().member.clone()
    }

    /// Replaces the report, and logs it if its state or reason is new.
    pub fn set_report(&self, report: Report) {
        let last = self.report.send_replace(report.clone());
        let Report { state, reason, .. } = report;
        if (last.state, &last.reason) == (state, &reason) {
            return;
        }
        let waits =
            !matches!(state, State::Voter | State::Observer | State::Replica | State::Empty);
        let since = self.current().waiting_since.unwrap_or_else(Instant::now);
        self.current().waiting_since = waits.then_some(since);
        let is_wrong = matches!(state, State::Damaged | State::Removed | State::Held);
        let level = if is_wrong { Level::Warn } else { Level::Info };
        let message = match self.config.mode() {
            Mode::Replica => "replica state",
            Mode::Manual | Mode::AutoJoin | Mode::Observer => "auto-join state",
        };
        log_at!(self.log, level, message, "state" => state.name(), "reason" => reason.unwrap_or_default());
    }

    /// Whether `ports::waiting` still accepts connections, and refuses their calls.
    pub fn has_stand_in(&self) -> bool {
        self.stand_ins.load(Ordering::Acquire) > 0
    }

    /// The state and its reason in one line.
    pub fn describe(&self) -> String {
        let Report { state, reason, .. } = &*self.report.borrow();
        match reason {
            Some(reason) => format!("{}: {reason}", state.name()),
            None => state.name().to_owned(),
        }
    }
}

/// Returns a random number of 53 bits, which every JSON parser can represent exactly.
pub fn random() -> u64 {
    let mut bytes = [0; 8];
    aws_lc_rs::rand::fill(&mut bytes).expect("the system has random numbers");
    u64::from_le_bytes(bytes) >> 11
}
