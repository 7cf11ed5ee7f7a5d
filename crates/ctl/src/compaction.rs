//! `compaction`: drops history. Not here: what a revision is.

use etch_cli::{Command, Failure, Flag, Matches};
use etch_gotext as go;

use crate::connect::Ctl;
use crate::display::print;
use crate::{bad_args, exit, program};

/// The command.
pub fn command() -> Command {
    let physical = "'true' to wait for compaction to physically remove all old revisions";
    Command::new("compaction [options] <revision>", "Compacts the event history in etcd", run)
        .group(program::KV)
        .flags(vec![Flag::switch("physical", physical)])
}

fn run(matches: &Matches) -> Result<(), Failure> {
    let [revision] = &matches.args[..] else {
        return Err(bad_args("compaction command needs 1 argument"));
    };
    let revision = go::parse_int(revision, 10).map_err(|why| Failure::new(exit::ERROR, why))?;
    let ctl = Ctl::new(matches)?;
    let physical = matches.is_on("physical");
    ctl.ask(async |client| {
        let compact = client.compact(revision);
        if physical { compact.physical().await } else { compact.await }
    })?;
    print(format!("compacted revision {revision}\n").as_bytes())
}
