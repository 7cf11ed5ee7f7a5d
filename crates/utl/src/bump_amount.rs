//! `bump-amount`: prints the value for `snapshot restore --bump-revision`.

use std::path::Path;

use etch_cli::{Args, Command, Failure, Matches, print_line};
use etch_state::raise::bump_amount;

use crate::{files, time, torn};

const LONG: &str = "\
Prints the number for `snapshot restore --bump-revision` that raises the revision above all revisions that clients have
seen. The number depends on the clock. Run the command once for each restore, and use the same number on all members.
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
    let at = |unix_ms| bump_amount(&snapshot, 0, unix_ms).map_err(|why| files::invalid(&why));
    let amount = at(time::unix_ms())?;
    let without_clock = at(0)?;
    if amount == without_clock {
        eprintln!(
            "Warning: the clock does not fit the snapshot's revision, so this number raises the revision by only a \
             billion. Check the clock."
        );
    }
    print_line(&amount.to_string())
}
