//! `bump-amount`: prints the value for `snapshot restore --bump-revision`.

use std::io;
use std::path::Path;

use etch_cli::{Args, Command, Failure, Matches, print_line};
use etch_disk::backend::Snapshot;
use etch_state::raise::bump_amount;

use crate::{files, time, torn};

const LONG: &str = "\
Prints the number for `snapshot restore --bump-revision` that raises the revision above all revisions that clients have
seen. The number depends on the clock. Run the command once for each restore, and use the same number on all members.
The restore of a single server needs no number.
";

/// Defines the `bump-amount` command.
pub fn command() -> Command {
    Command::new(
        "bump-amount <filename>",
        "Prints the value of --bump-revision for a restore of a snapshot",
        run,
    )
    .args(Args::Exactly(1))
    .example("  etchutl bump-amount backup.db > bump")
    .long(LONG)
}

fn run(matches: &Matches) -> Result<(), Failure> {
    let (snapshot, _lock) = files::open_to_read(Path::new(&matches.args[0]), matches)?;
    torn::check_buckets(&snapshot).map_err(|why| files::invalid(&why))?;
    print_line(&by_clock(&snapshot).map_err(|why| files::invalid(&why))?.to_string())
}

/// Returns the amount for a restore at this time. Warns if the clock cannot be used.
pub fn by_clock(snapshot: &Snapshot) -> io::Result<u64> {
    let amount = bump_amount(snapshot, 0, time::unix_ms())?;
    let without_clock = bump_amount(snapshot, 0, 0)?;
    if amount == without_clock {
        eprintln!(
            "Warning: the clock does not fit the snapshot's revision, so the revision is raised by only a billion. \
             Check the clock."
        );
    }
    Ok(amount)
}
