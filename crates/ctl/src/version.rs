//! `version`: prints the version of etcdctl that this program is compatible with.

use etch_api::{API_VERSION, ETCD_VERSION};
use etch_cli::{Command, Failure, Matches};

use crate::display::print;
use crate::groups;

/// Returns the definition of the `version` command.
pub fn command() -> Command {
    Command::new("version", "Prints the version of etcdctl", run).group(groups::UTILITY)
}

fn run(matches: &Matches) -> Result<(), Failure> {
    let mut said = format!("etcdctl version: {ETCD_VERSION}\nAPI version: {API_VERSION}\n");
    // Omit etch's version when the program is invoked as `etcdctl`.
    if matches.program.name != "etcdctl" {
        said.push_str(&format!("etch version: {}\n", env!("CARGO_PKG_VERSION")));
    }
    print(said.as_bytes())
}
