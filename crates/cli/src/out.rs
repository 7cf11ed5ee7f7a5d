//! Writes the output of commands to standard output. Help and errors go to the `Streams` that are
//! passed to `run` instead.

use std::fs::File;
use std::io;
use std::os::fd::AsFd as _;
use std::path::Path;
use std::sync::LazyLock;

use crate::command::Failure;
use etch_gotext as go;
use etch_piecewise::Piecewise;

/// The exit status when standard output is closed: the status that a shell reports after SIGPIPE.
const PIPE_CLOSED: u8 = 141;

/// Standard output, if it is a regular file.
static FILE: LazyLock<Option<(File, Piecewise)>> = LazyLock::new(|| {
    let file = File::from(io::stdout().as_fd().try_clone_to_owned().ok()?);
    // Lossy: an output of unknown kind is written like a pipe.
    file.metadata().ok()?.is_file().then(|| (file, Piecewise::default()))
});

/// Writes to standard output.
///
/// # Errors
///
/// A broken pipe gives a silent failure with status 141. Any other write error gives a failure with
/// a message.
pub fn print(bytes: &[u8]) -> Result<(), Failure> {
    crate::stdio::write_out(bytes).map_err(failure)
}

/// Like [`print`], for a part of an output that can be as large as a database. If standard output
/// is a regular file, the file is written back [piece by piece](etch_piecewise).
///
/// # Errors
///
/// The same as for [`print`].
pub fn print_large(bytes: &[u8]) -> Result<(), Failure> {
    match &*FILE {
        Some((file, writer)) => writer.write_all(file, bytes).map_err(failure),
        None => print(bytes),
    }
}

/// Ends an output that was written with [`print_large`]. Nothing may be printed afterwards.
///
/// # Errors
///
/// Fails if standard output is a file in a mounted bucket, and its upload fails.
pub fn finish_large() -> Result<(), Failure> {
    FILE.as_ref().map_or(Ok(()), |(file, writer)| writer.finish(file).map_err(failure))
}

fn failure(error: io::Error) -> Failure {
    match error.kind() {
        io::ErrorKind::BrokenPipe => Failure::silent(PIPE_CLOSED),
        _ => Failure::new(1, go::io_error("write", Path::new("/dev/stdout"), &error)),
    }
}

/// Writes `text` and a newline to standard output.
///
/// # Errors
///
/// The same as for [`print`].
pub fn print_line(text: &str) -> Result<(), Failure> {
    print(format!("{text}\n").as_bytes())
}
