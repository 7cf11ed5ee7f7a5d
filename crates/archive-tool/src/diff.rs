//! `etch archive diff`: shows the keys that differ between two points in history.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use etch_archive::{Change, Error, Mark, Step, Watcher, format_time};
use etch_cli::columns::visible;
use etch_cli::{Failure, Matches, print_line};

use crate::keys::{Selection, Version};
use crate::tool::{Meter, Tool};

/// Records when the selected keys changed between the two moments. Stays empty if the second moment
/// cannot be reached by replaying from the first.
struct History<'a> {
    selection: &'a Selection,
    meter: Meter,
    /// The revision of each key's last change.
    changes: BTreeMap<Bytes, i64>,
    marks: Vec<Mark>,
}

impl Watcher for History<'_> {
    fn step(&mut self, step: Step<'_>) -> Result<(), Error> {
        match step {
            Step::Changed(Change { key, revision }) if self.selection.select(key) => {
                self.changes.insert(key.to_vec().into(), revision);
            }
            Step::Marked(mark)
                if self.marks.last().is_none_or(|last| last.revision < mark.revision) =>
            {
                self.marks.push(mark)
            }
            _ => {}
        }
        self.meter.step(step)
    }
}

impl History<'_> {
    fn when(&self, key: &[u8], new: Option<&Version>) -> String {
        let Some(revision) = self.changes.get(key) else {
            return new.map(|new| format!(" at revision {}", new.modified)).unwrap_or_default();
        };
        let mark = self.marks.get(self.marks.partition_point(|mark| mark.revision < *revision));
        let time = mark.map(|mark| format!(", {}", format_time(mark.time_ms))).unwrap_or_default();
        format!(" at revision {revision}{time}")
    }
}

pub fn run(matches: &Matches) -> Result<(), Failure> {
    let tool = Tool::open(matches)?;
    let archive = &tool.archive;
    let failed = |error| tool.failed(error);
    let from = tool.locate_start(&matches.args[0])?;
    let to = tool.locate(&matches.args[1])?;
    let selection = Selection::new(matches);
    let with_values = matches.is_on("values");
    let (_temporary, at) = tool.workspace()?;
    let mut replay = archive.replay(&from, &at, &mut tool.meter()).map_err(failed)?;
    let first = replay.mark().revision;
    let old = selection.read(&tool, &replay, with_values, |_| true)?;
    let mut history = History {
        selection: &selection,
        meter: tool.meter(),
        changes: BTreeMap::new(),
        marks: Vec::new(),
    };
    replay.report_changes();
    let has_advanced = replay.advance(&to, &mut history).map_err(failed)?;
    if !has_advanced {
        drop(replay);
        replay = archive.replay(&to, &at, &mut tool.meter()).map_err(failed)?;
    }
    // Dropping the old meter clears its progress line from the terminal.
    history.meter = tool.meter();
    let last = replay.mark().revision;
    let may_differ = |key: &[u8]| !has_advanced || history.changes.contains_key(key);
    let new = selection.read(&tool, &replay, with_values, may_differ)?;
    // Remove the temporary database before printing, because a closed pipe ends the process without
    // cleanup.
    drop((replay, _temporary));
    selection.warn_of_unmatched(&[&old, &new], "at either moment");

    let mut counts = [0; 3];
    for key in old.keys().filter(|key| may_differ(key)).chain(new.keys()).collect::<BTreeSet<_>>() {
        let old = old.get(key);
        let new = new.get(key);
        let (kind, sign, verb) = match (old, new) {
            (Some(old), Some(new)) if (&old.value, old.lease) == (&new.value, new.lease) => {
                continue;
            }
            (None, _) => (0, '+', "created"),
            (Some(_), Some(_)) => (1, '~', "changed"),
            (Some(_), None) => (2, '-', "deleted"),
        };
        tool.check_signal()?;
        counts[kind] += 1;
        print_line(&format!("{sign} {}  {verb}{}", visible(key), history.when(key, new)))?;
        for (name, version) in [("old", old), ("new", new)] {
            if let Some(version) = version.filter(|_| with_values) {
                print_line(&format!("    {name}: {}", visible(&version.value)))?;
            }
        }
    }
    let [created, changed, deleted] = counts;
    print_line(&format!(
        "From rev:{first} to rev:{last}: {created} created, {changed} changed, {deleted} deleted."
    ))
}
