//! `etch archive verify`. Not here: the trial (`etch_archive`).

use etch_archive::format_time;
use etch_cli::{Failure, Matches, print_line};

use crate::tool::{Tool, fail};

pub fn run(matches: &Matches) -> Result<(), Failure> {
    let tool = Tool::open(matches)?;
    let (archive, failed) = (&tool.archive, |error| tool.failed(error));
    let timeline = tool.locate("latest")?.timeline;
    let bases = if matches.is_on("all") {
        let mut bases = archive.bases(&timeline).map_err(failed)?;
        let oldest = archive.oldest_base(&timeline, &bases).map_err(failed)?;
        bases.retain(|base| Some(*base) >= oldest);
        bases
    } else {
        archive.unverified(&timeline).map_err(failed)?
    };
    let (_temporary, at) = tool.workspace()?;
    let (trial, end) =
        archive.verify(&timeline, &bases, tool.now_ms, &at, &mut tool.meter()).map_err(failed)?;
    // The credentials may allow only reading.
    if let Err(why) = archive.record(&timeline, &trial) {
        eprintln!("Warning: the result is not stored: {why}");
    }
    let Some(end) = end else {
        return Err(fail(format!(
            "the trial restore has failed: {}",
            trial.failure.unwrap_or_default()
        )));
    };
    let (number, first, time) = (timeline.number, bases[0].revision, format_time(end.time_ms));
    print_line(&format!(
        "Timeline {number} restores from revision {first} to {}, {time}. Bases tried: {}.",
        end.revision,
        bases.len()
    ))
}
