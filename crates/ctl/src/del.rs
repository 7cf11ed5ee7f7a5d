//! `del`: deletes a key, or a range of them.

use std::time::Duration;

use etch_cli::{Command, Failure, Flag, Matches};
use etch_client::Delete;
use etch_gotext as go;

use crate::connect::Ctl;
use crate::{bad_args, groups, surplus, words};

/// How long the user has to cancel a range deletion after the warning.
const WARNING_DELAY: Duration = Duration::from_secs(2);

/// Returns the definition of the `del` command.
pub fn command() -> Command {
    let short = "Removes the specified key or range of keys [key, range_end)";
    Command::new("del [options] <key> [range_end]", short, run)
        .extension("A range_end needs --range, and a prefix must not be empty. `del --from-key ''` deletes all keys.")
        .group(groups::KV)
        .flags(flags())
}

/// Returns the flags of `del`, which `del` lines in `txn` also accept.
pub fn flags() -> Vec<Flag> {
    let from_key = "delete keys that are greater than or equal to the given key using byte compare";
    vec![
        Flag::switch("prefix", "delete keys with matching prefix"),
        Flag::switch("prev-kv", "return deleted key-value pairs"),
        Flag::switch("from-key", from_key),
        Flag::switch("range", "delete range of keys"),
    ]
}

fn run(matches: &Matches) -> Result<(), Failure> {
    let request = request(matches)?.into_request();
    let ctl = Ctl::new(matches)?;
    let answer =
        ctl.ask(async |client| client.kv().delete_range(client.options().clone(), request).await)?;
    ctl.display.del(&answer)
}

/// Builds the delete request. Refuses an empty prefix, and a key range without `--range`. Under the
/// name `etcdctl`, such a range gets a warning and a delay, so that the user can cancel.
pub fn request(matches: &Matches) -> Result<Delete, Failure> {
    let prefix = matches.is_on("prefix");
    let from_key = matches.is_on("from-key");
    let (key, end) = match &matches.args[..] {
        [key] => (key, None),
        [key, end] => (key, Some(end)),
        _ => {
            let why = "del command needs one argument as key and an optional argument as range_end";
            return Err(bad_args(why));
        }
    };
    crate::get::check_range(prefix, from_key, end.is_some())?;
    surplus::check_prefix(matches, key)?;
    if let Some(end) = end.filter(|_| !matches.is_on("range")) {
        let why = "del takes one key: delete each key with its own del, or add --range to delete \
                   all keys from the first argument up to the second";
        surplus::refuse(matches, bad_args(why))?;
        eprintln!(
            "Warning: Keys between {} and {} will be deleted. Please interrupt the command within next 2 seconds to \
             cancel. You can provide `--range` flag to avoid the delay.",
            go::quote(words::bytes(key)),
            go::quote(words::bytes(end)),
        );
        std::thread::sleep(WARNING_DELAY);
    }
    let mut del = etch_client::delete(words::bytes(key));
    if let Some(end) = end {
        del = del.range(words::bytes(end));
    }
    if prefix {
        del = del.prefix();
    }
    if from_key {
        del = del.from_key();
    }
    if matches.is_on("prev-kv") {
        del = del.prev_kv();
    }
    Ok(del)
}
