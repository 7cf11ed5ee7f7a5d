//! `export`: prints the keys of a prefix at one revision.

use std::io::{IsTerminal as _, stdout};

use etch_cli::progress::Progress;
use etch_cli::{Command, Failure, Flag, Matches, finish_large, print, print_large};
use etch_values::export;

use crate::connect::Ctl;
use crate::display::Format;
use crate::fail::failed;
use crate::get::in_time;
use crate::{bad_args, exit, groups, words};

/// The amount of output that is collected before it is printed. Escapes can make the output of a
/// chunk several times as large as the chunk.
const BUFFER_BYTES: usize = 256 << 10;

const LONG: &str = "Prints the keys with a prefix as they are at one revision, as lines of JSON that `import` reads.
The empty prefix selects all keys. Nothing is hidden: the output also contains the data of Kubernetes Secrets.";

/// Returns the definition of the `export` command.
pub fn command() -> Command {
    Command::new(
        "export [options] <prefix>",
        "Prints the keys with a prefix in a form that can be imported",
        run,
    )
    .long(LONG)
    .example("  etchctl export shop/ > shop.jsonl")
    .group(groups::KV)
    .own()
    .flags(vec![Flag::int("rev", 0, "Revision to export (default: the present one)")])
}

fn run(matches: &Matches) -> Result<(), Failure> {
    let [prefix] = &matches.args[..] else {
        return Err(bad_args(
            "export command needs one argument as prefix, or '' for all keys; it writes to standard output",
        ));
    };
    let prefix = words::bytes(prefix);
    let asked = matches.number("rev");
    if asked < 0 {
        return Err(bad_args("--rev cannot be negative"));
    }
    let ctl = Ctl::new(matches)?;
    if !matches!(ctl.display.format, Format::Simple | Format::Json) {
        return Err(ctl.display.unsupported());
    }
    let counted =
        ctl.ask(async |client| client.get(prefix.clone()).prefix().rev(asked).count_only().await)?;
    let revision = if asked > 0 { asked } else { counted.header.unwrap_or_default().revision };
    let total = counted.count.unsigned_abs();
    let mut count = 0;
    print(export::header(&prefix, revision).as_bytes())?;
    let mut progress = (!stdout().is_terminal())
        .then(|| Progress::counting("exporting", "keys", Some(total)).or_lines());
    let mut pieces = ctl.client.get(prefix).prefix().rev(revision).stream();
    while let Some(piece) = ctl.run(in_time(&ctl, pieces.next()))? {
        let kvs = piece.map_err(failed)?.kvs;
        let mut lines = String::new();
        for kv in &kvs {
            lines += &export::line(&kv.key, &kv.value, kv.lease);
            if lines.len() >= BUFFER_BYTES {
                print_large(std::mem::take(&mut lines).as_bytes())?;
            }
        }
        print_large(lines.as_bytes())?;
        count += kvs.len() as u64;
        progress.iter_mut().for_each(|progress| progress.add(kvs.len() as u64));
    }
    drop(progress);
    if count != total {
        return Err(Failure::new(
            exit::ERROR,
            format!("the cluster has sent {count} of {total} keys"),
        ));
    }
    print(export::trailer(count).as_bytes())?;
    finish_large()?;
    eprintln!("Exported {count} key(s) at revision {revision}.");
    Ok(())
}
