//! `etch archive delete`: deletes a timeline.

use etch_cli::{Failure, Matches, print, print_line};

use crate::list::{Line, table};
use crate::tool::{Tool, fail};

pub fn run(matches: &Matches) -> Result<(), Failure> {
    let tool = Tool::open(matches)?;
    let (archive, failed, given) =
        (&tool.archive, |error| tool.failed(error), matches.args[0].trim());
    let timelines = archive.timelines().map_err(failed)?;
    let number = given.parse().ok().filter(|number| timelines.has_had(*number));
    let number = number
        .ok_or_else(|| fail(format!("there is no timeline {given}; see `etch archive list`")))?;
    if let Some(timeline) = timelines.iter().find(|timeline| timeline.number == number) {
        print(table(&[Line::read(archive, timeline).map_err(failed)?]).as_bytes())?;
    }
    if !matches.is_on("apply") {
        return print_line(&format!("To delete timeline {number} for good, repeat with --apply"));
    }
    let deleted = archive.delete_timeline(number, &mut tool.meter()).map_err(failed)?;
    print_line(&format!("Deleted timeline {number}: {deleted} objects."))
}
