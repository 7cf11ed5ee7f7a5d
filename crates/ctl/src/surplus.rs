//! Refuses input that a command would not use, or that selects more keys than it names. Under the
//! name `etcdctl`, such input is accepted as in etcd's tool, because scripts rely on that.

use etch_cli::{Failure, Matches};

use crate::bad_args;

/// Returns `failure` as an error, unless the program runs under the name `etcdctl`.
pub fn refuse(matches: &Matches, failure: Failure) -> Result<(), Failure> {
    if matches.program.has_own_name() { Err(failure) } else { Ok(()) }
}

/// Refuses the arguments after a key and the end of its range. `keys` begins with the key.
pub fn check_keys(matches: &Matches, keys: &[String]) -> Result<(), Failure> {
    if keys.len() <= 2 {
        return Ok(());
    }
    let why =
        format!("too many arguments: expected a key and a range end, got {} keys", keys.len());
    refuse(matches, bad_args(why))
}

/// Refuses `--prefix` with an empty key, which a variable that is not set gives. For commands that
/// change something, and that also have `--from-key`.
pub fn check_prefix(matches: &Matches, key: &str) -> Result<(), Failure> {
    if !key.is_empty() || !matches.is_on("prefix") {
        return Ok(());
    }
    let why = "the prefix is empty: to select all keys, give --from-key '' instead of --prefix ''";
    refuse(matches, bad_args(why))
}
