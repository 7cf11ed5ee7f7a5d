//! What `etch certs` and `etch demo` share: their errors and their output.

use std::error::Error;
use std::io::{self, Write as _};
use std::process::ExitCode;

use etch_cli::{Failure, Program, Streams};

/// A result with a boxed error, since these tools only print their errors.
pub type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// An error with the exit status 1.
pub fn failure(error: Box<dyn Error>) -> Failure {
    Failure::new(1, error.to_string())
}

/// Prints a line.
pub fn say(line: &str) -> Result<()> {
    Ok(writeln!(io::stdout(), "{line}")?)
}

/// Runs `program` with the arguments that follow its name.
pub fn run(program: Program, words: &[String]) -> ExitCode {
    etch_cli::run(program, words, &mut Streams { out: &mut io::stdout(), err: &mut io::stderr() })
        .into()
}
