//! `compaction`: discards the key history before a revision.

use etch_cli::{Command, Failure, Flag, Matches};
use etch_client::EtcdError;
use etch_gotext as go;

use crate::connect::Ctl;
use crate::display::print;
use crate::{bad_args, exit, groups};

/// Returns the definition of the `compaction` command.
pub fn command() -> Command {
    let physical = "'true' to wait for compaction to physically remove all old revisions";
    Command::new("compaction [options] <revision>", "Compacts the event history in etcd", run)
        .extension(
            "The revision `now` is the current one: only the latest version of each key is kept.",
        )
        .group(groups::KV)
        .flags(vec![Flag::switch("physical", physical)])
}

fn run(matches: &Matches) -> Result<(), Failure> {
    let [revision] = &matches.args[..] else {
        return Err(bad_args("compaction command needs 1 argument"));
    };
    let given = (revision != "now").then(|| go::parse_int(revision, 10)).transpose();
    let given = given.map_err(|why| Failure::new(exit::ERROR, why))?;
    let ctl = Ctl::new(matches)?;
    let physical = matches.is_on("physical");
    let revision = ctl.ask(async |client| {
        let revision = match given {
            Some(revision) => revision,
            None => client.get("\0").count_only().await?.header.map_or(0, |header| header.revision),
        };
        let compact = client.compact(revision);
        match if physical { compact.physical().await } else { compact.await } {
            // `now` is already compacted if nothing was written since the last compaction, for
            // example during a NOSPACE alarm. That counts as success.
            Err(error) if given.is_none() && error.is(EtcdError::Compacted) => Ok(revision),
            compacted => compacted.map(|_| revision),
        }
    })?;
    print(format!("compacted revision {revision}\n").as_bytes())
}
