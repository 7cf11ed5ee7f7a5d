//! `version`: prints the compatible etcdutl version. Also prints etch's version, unless invoked as
//! `etcdutl`.

use etch_api::{API_VERSION, ETCD_VERSION};
use etch_cli::{Command, Failure, Matches, print_line};

/// Defines the `version` command.
pub fn command() -> Command {
    Command::new("version", "Prints the version of etcdutl", run)
}

fn run(matches: &Matches) -> Result<(), Failure> {
    print_line(&format!("etcdutl version: {ETCD_VERSION}\nAPI version: {API_VERSION}"))?;
    match matches.program.name {
        "etcdutl" => Ok(()),
        _ => print_line(&format!("etch version: {}", env!("CARGO_PKG_VERSION"))),
    }
}
