//! Notices changes of the limits file, and logs them.

use std::sync::atomic::{AtomicBool, Ordering};

use etch_config::limits::{self, Limits, Rule};
use etch_os::logging::Logger;
use etch_os::{log_info, log_warn};
use parking_lot::Mutex;

/// The limits file of a member.
pub struct LimitsFile {
    path: String,
    /// The result of the last read, so that each content and each error is reported once.
    last: Mutex<Option<Result<Vec<u8>, String>>>,
    is_invalid: AtomicBool,
    log: Logger,
}

impl LimitsFile {
    /// The file at `path`, not read yet.
    pub fn new(path: &str, log: &Logger) -> Self {
        let path = path.to_owned();
        let log = log.clone();
        Self { path, last: Mutex::default(), is_invalid: AtomicBool::new(false), log }
    }

    /// Whether the limits file could not be read or parsed at the last attempt.
    pub fn is_invalid(&self) -> bool {
        self.is_invalid.load(Ordering::Relaxed)
    }

    /// Reads the file. If it has changed and is valid, passes its rules to `apply` and returns true.
    pub fn reload(&self, apply: impl FnOnce(Vec<Rule>)) -> bool {
        let read = limits::read(&self.path).map_err(|e| e.to_string());
        let mut last = self.last.lock();
        if last.as_ref() == Some(&read) {
            return false;
        }
        let is_first = last.replace(read.clone()).is_none();
        let parsed =
            read.and_then(|bytes| limits::parse(&self.path, &bytes).map_err(|e| e.to_string()));
        self.is_invalid.store(parsed.is_err(), Ordering::Relaxed);
        let Limits { rules, warnings } = match parsed {
            Ok(limits) => limits,
            Err(why) => {
                let effect = match is_first {
                    true => "no request is limited until it is fixed",
                    false => "the limits stay as they were",
                };
                log_warn!(self.log, &format!("the limits file is wrong; {effect}"), "error" => why);
                return false;
            }
        };
        let count = rules.len();
        apply(rules);
        let message = if is_first { "read the limits file" } else { "read the limits file again" };
        log_info!(self.log, message, "limits" => count);
        for warning in warnings {
            log_warn!(self.log, "check the limits file", "warning" => warning);
        }
        true
    }
}
