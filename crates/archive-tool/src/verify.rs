//! `etch archive verify`: runs a trial restore.

use etch_archive::{Outcome, Scope, format_time};
use etch_cli::{Failure, Matches, print_line};

use crate::list::remark;
use crate::tool::{Tool, fail};

pub fn run(matches: &Matches) -> Result<(), Failure> {
    let tool = Tool::open(matches)?;
    let archive = &tool.archive;
    let failed = |error| tool.failed(error);
    let timeline = tool.locate("latest")?.timeline;
    let timelines = archive.timelines().map_err(failed)?;
    if let Some(next) = timelines.iter().rfind(|next| next.parent == Some(timeline.number)) {
        eprintln!("Warning: timeline {} follows this timeline, and is not verified", next.number);
    }
    let scope = match (matches.is_on("all"), matches.is_on("accept")) {
        (true, true) => return Err(fail("give either --all or --accept")),
        (true, false) => Scope::All,
        (false, true) => Scope::Accept,
        (false, false) => Scope::New,
    };
    let plan = archive.plan(&timeline, scope).map_err(failed)?;
    let bases = plan.bases();
    let (_temporary, at) = tool.workspace()?;
    let Outcome { trial, end, lacks_key } =
        archive.verify(&plan, tool.now_ms, &at, &mut tool.meter()).map_err(failed)?;
    let findings = trial.findings.clone().unwrap_or_default();
    if scope == Scope::Accept {
        // Record the trial restore only if its base snapshot is usable. A base snapshot that cannot be loaded
        // must not take the place of the last good one.
        if findings.is_usable(&trial.base) {
            archive.record(&timeline, &trial).map_err(failed)?;
        }
    } else if lacks_key {
        // The members may have the encryption key that is missing here. A stored failure would make them
        // report the intact archive as damaged.
        eprintln!(
            "Warning: the result is not stored, because the key file does not decrypt all objects"
        );
    } else if let Err(why) = archive.record(&timeline, &trial) {
        // Failing to store the result is only a warning, because the archive's credentials may be read-only.
        eprintln!("Warning: the result is not stored: {why}");
    }
    remark(timeline.number, &findings);
    let Some(end) = end else {
        return Err(fail(format!(
            "the trial restore has failed: {}",
            trial.failure.unwrap_or_default()
        )));
    };
    if scope != Scope::Accept && !findings.all_holes().is_empty() {
        return Err(fail("the latest state can be restored, but not all earlier moments"));
    }
    let number = timeline.number;
    let first = bases[0].revision;
    let time = format_time(end.time_ms);
    print_line(&format!(
        "Timeline {number} restores from revision {first} to {}, {time}. Bases tried: {}.",
        end.revision,
        bases.len()
    ))
}
