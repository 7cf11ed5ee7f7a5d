//! `etch archive list`: shows the timelines and the history that each can restore.

use etch_archive::{Archive, Base, Error, Findings, Range, Timeline, Trial, format_time};
use etch_cli::columns::left_aligned;
use etch_cli::{Failure, Matches, print, print_line};
use serde_json::json;

use crate::tool::{Tool, fail};

/// The output row for one timeline.
pub struct Line {
    pub range: Range,
    oldest: Option<Base>,
    last_trial: Option<Trial>,
    findings: Findings,
}

pub fn run(matches: &Matches) -> Result<(), Failure> {
    let is_json = match matches.text("write-out") {
        format @ ("simple" | "json") => format == "json",
        other => return Err(fail(format!("--write-out must be simple or json, not {other:?}"))),
    };
    let tool = Tool::open(matches)?;
    let timelines = tool.archive.timelines().map_err(|error| tool.failed(error))?;
    let lines: Result<Vec<Line>, Error> =
        timelines.iter().map(|timeline| Line::read(&tool.archive, timeline)).collect();
    let mut lines = lines.map_err(|error| tool.failed(error))?;
    // Hide fully pruned ancestor timelines, of which only the description is left.
    lines.retain(|line| {
        line.oldest.is_some()
            || !timelines.iter().any(|t| t.parent == Some(line.range.timeline.number))
    });
    match (is_json, lines.is_empty()) {
        (true, _) => print_line(
            &json!({ "timelines": lines.iter().map(Line::json).collect::<Vec<_>>() }).to_string(),
        )?,
        (false, true) if timelines.is_empty() => print_line("The archive is empty.")?,
        (false, _) => {
            print(table(&lines).as_bytes())?;
            // Print no remarks for trial restores that older releases ran, because those releases did not
            // record what they compared.
            let is_known = |line: &&Line| {
                line.findings.disputed().is_some()
                    || line.last_trial.as_ref().is_some_and(|trial| trial.findings.is_some())
            };
            lines
                .iter()
                .filter(is_known)
                .for_each(|line| remark(line.range.timeline.number, &line.findings));
        }
    }
    let of_ends =
        lines.iter().filter_map(|line| line.range.end.as_ref().err().map(Error::to_string));
    let problems: Vec<String> = timelines.problems().map(str::to_owned).chain(of_ends).collect();
    if problems.is_empty() { Ok(()) } else { Err(fail(problems.join("\n"))) }
}

/// Prints to stderr the findings that "passed" or "failed" alone would hide: unrestorable spans, a
/// suspect base, or a base that was never compared with a replay.
pub fn remark(timeline: u32, findings: &Findings) {
    for hole in findings.all_holes() {
        eprintln!("Timeline {timeline}: {hole}.");
    }
    if let Some(Base { revision, member, .. }) = findings.disputed() {
        eprintln!(
            "Timeline {timeline}: the base at rev:{revision} of member {member:x} is suspect. Restores replay from the last good base."
        );
    } else if let Some(Base { revision, .. }) = findings.good.filter(|_| !findings.is_compared) {
        eprintln!(
            "Timeline {timeline}: the base at rev:{revision} can be read, but was not compared with a replay from an earlier base."
        );
    }
}

/// Formats the timelines as a table.
pub fn table(lines: &[Line]) -> String {
    left_aligned(
        &["TIMELINE", "FROM", "TO", "REVISIONS", "BEGAN AS", "VERIFIED"],
        lines.iter().map(Line::cells).collect(),
    )
}

impl Line {
    pub fn read(archive: &Archive, timeline: &Timeline) -> Result<Self, Error> {
        let range = archive.range(timeline)?;
        let oldest = archive.oldest_base(&range)?;
        let mut trials = archive.trials(timeline)?;
        Ok(Self { range, oldest, findings: Findings::of(&trials), last_trial: trials.pop() })
    }

    fn cells(&self) -> Vec<String> {
        let timeline = &self.range.timeline;
        let last = self.range.last();
        let [from, to, revisions] = match self.oldest {
            Some(base) => [
                format_time(base.time_ms),
                format_time(last.time_ms),
                format!("{}-{}", base.revision, last.revision),
            ],
            None => ["no base yet", "-", "-"].map(String::from),
        };
        let after = timeline.parent.map(|parent| format!(" after {parent}")).unwrap_or_default();
        let verified =
            self.last_trial.as_ref().map_or("never".into(), |trial| match trial.failure {
                None if self.findings.disputed().is_none()
                    && self.findings.all_holes().is_empty() =>
                {
                    format_time(trial.time_ms)
                }
                _ => "FAILED".into(),
            });
        vec![
            timeline.number.to_string(),
            from,
            to,
            revisions,
            format!("{}{after}", timeline.reason.name()),
            verified,
        ]
    }

    fn json(&self) -> serde_json::Value {
        let Range { timeline, bases, end, .. } = &self.range;
        let moment =
            |revision, time_ms| json!({ "revision": revision, "time": format_time(time_ms) });
        let last = self.range.last();
        let suspect = bases.iter().filter(|base| self.findings.is_suspect(base));
        json!({
            "timeline": timeline.number,
            "cluster": format!("{:x}", timeline.cluster),
            "parent": timeline.parent,
            "reason": timeline.reason,
            "from": self.oldest.map(|base| moment(base.revision, base.time_ms)),
            "to": self.oldest.map(|_| moment(last.revision, last.time_ms)),
            "bases": bases.iter().map(|base| moment(base.revision, base.time_ms)).collect::<Vec<_>>(),
            "good": self.findings.good.map(|base| moment(base.revision, base.time_ms)),
            "compared": self.findings.is_compared,
            "suspect": suspect.map(|base| moment(base.revision, base.time_ms)).collect::<Vec<_>>(),
            "holes": self.findings.all_holes(),
            "trial": self.last_trial.as_ref().map(|trial| json!({ "time": format_time(trial.time_ms), "failure": trial.failure })),
            "error": end.as_ref().err().map(Error::to_string),
        })
    }
}
