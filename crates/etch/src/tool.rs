//! What `etch certs` and `etch demo` share: their errors and their output.

use std::io::Write as _;
use std::process::ExitCode;

use etch_cli::stdio::{stderr, stdout};
use etch_cli::{Failure, Program, Streams};

/// Converts an error to a failure with the exit status 1.
pub fn failure(error: anyhow::Error) -> Failure {
    Failure::new(1, error)
}

/// Prints a line.
pub fn say(line: &str) -> anyhow::Result<()> {
    Ok(writeln!(stdout(), "{line}")?)
}

/// Runs `program` with the arguments that follow its name.
pub fn run(program: Program, words: &[String]) -> ExitCode {
    etch_cli::run(program, words, &mut Streams { out: &mut stdout(), err: &mut stderr() }).into()
}
