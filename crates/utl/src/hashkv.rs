//! `hashkv`: computes etcd's `HashKV` over the key history in a database file.

use std::path::Path;

use etch_cli::{Args, Command, Failure, Flag, Matches};
use etch_state::mvcc::ReadError;
use etch_state::mvcc::file_scan::{FileScan, KEYS_PER_PASS};

use crate::exit;
use crate::files;
use crate::print::{self, Hash};

/// Defines the `hashkv` command.
pub fn command() -> Command {
    Command::new("hashkv <filename>", "Prints the KV history hash of a given file", run)
        .args(Args::Exactly(1))
        .flags(vec![Flag::int("rev", 0, "maximum revision to hash (default: latest revision)")])
}

fn run(matches: &Matches) -> Result<(), Failure> {
    print::check_format(matches)?;
    let (snapshot, _held) = files::open_to_read(Path::new(&matches.args[0]), matches)?;
    let file_scan = FileScan::new(snapshot, KEYS_PER_PASS).map_err(|e| files::invalid(&e))?;
    let found = file_scan.hash_kv(matches.number("rev")).map_err(|e| match e {
        ReadError::Request(error) => Failure::new(exit::ERROR, plain(error.message())),
        ReadError::Io(error) => files::invalid(&error),
    })?;
    let hash = Hash {
        hash: found.hash,
        revision: found.hash_revision,
        compact_revision: found.compact_revision,
    };
    print::hash(matches, &hash)
}

/// Strips the `etcdserver: ` prefix, which only errors sent to clients have.
fn plain(message: &str) -> String {
    message.trim_prefix("etcdserver: ").to_owned()
}
