//! Writes the output of commands to standard output. Help and errors go to the `Streams` that are
//! passed to `run` instead.

use std::io;
use std::path::Path;

use crate::command::Failure;
use etch_gotext as go;

/// The exit status when standard output is closed: the status that a shell reports after SIGPIPE.
const PIPE_CLOSED: u8 = 141;

/// Writes to standard output.
///
/// # Errors
///
/// A broken pipe gives a silent failure with status 141. Any other write error gives a failure with
/// a message.
pub fn print(bytes: &[u8]) -> Result<(), Failure> {
    crate::stdio::write_out(bytes).map_err(|error| match error.kind() {
        io::ErrorKind::BrokenPipe => Failure::silent(PIPE_CLOSED),
        _ => Failure::new(1, go::io_error("write", Path::new("/dev/stdout"), &error)),
    })
}

/// Writes `text` and a newline to standard output.
///
/// # Errors
///
/// The same as for [`print`].
pub fn print_line(text: &str) -> Result<(), Failure> {
    print(format!("{text}\n").as_bytes())
}
