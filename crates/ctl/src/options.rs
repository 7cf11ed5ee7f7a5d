//! `options`: lists the global flags.

use etch_cli::{Command, Failure, Matches, flag_usages};

use crate::display::print;
use crate::program::{self, global_flags};

/// Returns the definition of the `options` command.
pub fn command() -> Command {
    Command::new("options", "Show the global command-line flags", run).group(program::UTILITY)
}

fn run(matches: &Matches) -> Result<(), Failure> {
    let mut flags = global_flags();
    flags.retain(|flag| !flag.own || matches.program.name != "etcdctl");
    let flags = flag_usages(&flags);
    let said = format!("The following options can be passed to any command:\n\n{flags}");
    print(said.as_bytes())
}
