//! `etch archive delete`: deletes a timeline.

use etch_cli::{Failure, Matches, print, print_line};

use crate::list::{Line, table};
use crate::tool::{Tool, fail, warn};

pub fn run(matches: &Matches) -> Result<(), Failure> {
    let tool = Tool::open(matches)?;
    let archive = &tool.archive;
    let failed = |error| tool.failed(error);
    let given = matches.args[0].trim();
    let timelines = archive.timelines().map_err(failed)?;
    let number = given.parse().ok().filter(|number| timelines.has_had(*number));
    let number = number
        .ok_or_else(|| fail(format!("there is no timeline {given}; see `etch archive list`")))?;
    let mut is_current = false;
    if let Some(timeline) = timelines.iter().find(|timeline| timeline.number == number) {
        let line = Line::read(archive, timeline).map_err(failed)?;
        // The newest timeline may be in use even without a base snapshot: a cluster that has just begun the
        // timeline has not uploaded one yet.
        let has_just_begun =
            line.range.bases.is_empty() && timelines.iter().next_back() == Some(timeline);
        print(table(&[line]).as_bytes())?;
        let heads = archive.heads(&timelines).map_err(failed)?;
        is_current = has_just_begun || heads == [number];
        if is_current {
            warn(&format!(
                "timeline {number} is the current timeline. Without it, `latest` restores older data, or nothing"
            ));
        } else if heads.contains(&number) {
            warn(&format!(
                "the archive has several histories, and timeline {number} is the end of one of them. Make sure that it does not belong to the cluster that you keep"
            ));
        }
    }
    if !matches.is_on("apply") {
        let flags = if is_current { "--apply --force" } else { "--apply" };
        return print_line(&format!(
            "To delete timeline {number} permanently, repeat with {flags}"
        ));
    }
    if is_current && !matches.is_on("force") {
        return Err(fail("nothing was deleted: the current timeline also needs --force"));
    }
    let deleted = archive.delete_timeline(number, &mut tool.meter()).map_err(failed)?;
    print_line(&format!("Deleted timeline {number}: {deleted} objects."))
}
