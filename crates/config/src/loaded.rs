//! The outcome of loading a configuration, for a start or for `--check-config`.

use etch_os::logging::Logger;

use crate::Config;

/// The outcome of loading a configuration.
#[derive(Debug)]
pub(super) enum Loaded {
    /// Start with this configuration and log.
    Serve(Box<Config>, Logger),
    /// Print this text on stdout, and exit with code 0.
    Print(String),
    /// Print this text on stderr, and exit with this code.
    Complain(String, u8),
    /// Log this error, and exit with code 1.
    Refuse(String),
}
