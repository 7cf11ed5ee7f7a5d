//! What `etch certs` and `etch demo` share: their errors and their output. Not here: their commands.

use std::error::Error;
use std::io::{self, Write as _};
use std::process::ExitCode;

use etch_cli::{Failure, Program, Streams};

/// All errors are only printed.
pub type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// An error with the exit status 1.
pub fn failure(error: Box<dyn Error>) -> Failure {
    Failure::new(1, error.to_string())
}

/// Prints a line.
pub fn say(line: &str) -> Result<()> {
    Ok(writeln!(io::stdout(), "{line}")?)
}

/// Runs a program with the words after its name.
pub fn run(program: Program, words: &[String]) -> ExitCode {
    etch_cli::run(program, words, &mut Streams { out: &mut io::stdout(), err: &mut io::stderr() })
        .into()
}
