//! The figures of the large stores, and their table for `docs/reference/benchmarks.md`.

use std::fmt::Write as _;

use crate::page::digits;

/// A row of the table.
#[derive(Clone, Copy, PartialEq)]
pub struct Line {
    /// The text of the first column.
    pub label: &'static str,
    /// The unit of the figures. It is empty for counts.
    pub unit: &'static str,
}

const fn line(label: &'static str, unit: &'static str) -> Line {
    Line { label, unit }
}

pub const START: Line = line("startup of a member with an empty page cache", "s");
pub const START_READ: Line = line("read from the disk by that startup", "MB");
pub const START_MEMORY: Line = line("anonymous memory of that member at startup", "MB");
pub const MEMORY: Line = line("peak of the leader's anonymous memory after startup", "MB");
pub const HOT: Line = line("p99 of gets of cached keys, without other load", "ms");
pub const HOT_BESIDE: Line = line("p99 of gets of cached keys, during cold reads", "ms");
pub const COLD: Line = line("p99 of cold gets", "ms");
pub const COLD_READ: Line = line("read from the disk by the cold gets and lists", "MB");
pub const SNAPSHOT_SPEED: Line = line("speed of a snapshot", "MB/s");
pub const REPLACEMENT: Line = line("time until the replacement of a member has caught up", "s");
pub const REPLACEMENT_READ: Line = line("read from the disk by the new member", "MB");
pub const COMPACTION: Line = line("time for a compaction", "s");
pub const COMPACTION_READ: Line = line("read from the disk by the leader's compaction", "MB");
pub const ELECTIONS: Line = line("elections", "");
pub const LOST_LEASES: Line = line("lost leases", "");
pub const REFUSED: Line = line("refused puts", "");

const LINES: [Line; 16] = [
    START,
    START_READ,
    START_MEMORY,
    MEMORY,
    HOT,
    HOT_BESIDE,
    COLD,
    COLD_READ,
    SNAPSHOT_SPEED,
    REPLACEMENT,
    REPLACEMENT_READ,
    COMPACTION,
    COMPACTION_READ,
    ELECTIONS,
    LOST_LEASES,
    REFUSED,
];

/// One result of one server.
#[derive(Clone, Copy)]
pub enum Figure {
    /// A measured value.
    Exact(f64),
    /// The phase was ended at its time limit, which has this value.
    Over(f64),
}

impl Figure {
    /// Formats the figure with the unit of `line`.
    pub fn text(self, line: Line) -> String {
        match self {
            Figure::Exact(count) if line.unit.is_empty() => format!("{count}"),
            Figure::Exact(value) => format!("{} {}", digits(value), line.unit),
            Figure::Over(limit) => format!("over {limit} {}", line.unit),
        }
    }

    fn is_worse_than(self, other: Figure, line: Line) -> bool {
        match (self, other) {
            (_, Figure::Over(_)) => false,
            (Figure::Over(_), Figure::Exact(_)) => true,
            // A difference that the table does not show does not count.
            _ if self.text(line) == other.text(line) => false,
            (Figure::Exact(own), Figure::Exact(other)) if line == SNAPSHOT_SPEED => own < other,
            (Figure::Exact(own), Figure::Exact(other)) => own > other,
        }
    }
}

/// The results of one server on one store.
#[derive(Default)]
pub struct Figures(Vec<(Line, Figure)>);

impl Figures {
    /// Sets the figure of `line`.
    pub fn set(&mut self, line: Line, figure: Figure) {
        self.0.retain(|(known, _)| *known != line);
        self.0.push((line, figure));
    }

    /// Returns the figure of `line`, if it was measured.
    pub fn get(&self, line: Line) -> Option<Figure> {
        self.0.iter().find(|(known, _)| *known == line).map(|(_, figure)| *figure)
    }

    /// Whether the server began to serve within the time limit.
    pub fn has_started(&self) -> bool {
        matches!(self.get(START), Some(Figure::Exact(_)))
    }
}

/// The results of both servers on one store.
#[derive(Default)]
pub struct Column {
    /// The member count and the size, in words.
    pub store: String,
    /// The results of etcd.
    pub etcd: Figures,
    /// The results of etch.
    pub etch: Figures,
    /// Remarks that are printed below the table.
    pub notes: Vec<String>,
}

impl Column {
    /// Returns the cells of etcd and etch. A cell is empty if its figure was not measured.
    fn cells(&self, line: Line) -> [String; 2] {
        let figures = [self.etcd.get(line), self.etch.get(line)];
        let [etcd, etch] = figures.map(|figure| figure.map(|f| f.text(line)).unwrap_or_default());
        match figures {
            [Some(theirs), Some(ours)] if ours.is_worse_than(theirs, line) => {
                [etcd, format!("**{etch}** (behind)")]
            }
            _ => [etcd, etch],
        }
    }
}

/// Formats all stores as one Markdown table, with a column for each store and server.
pub fn table(columns: &[Column]) -> String {
    let mut out = "\n| |".to_owned();
    for Column { store, .. } in columns {
        let _ = write!(out, " {store}: etcd | {store}: etch |");
    }
    let _ = writeln!(out, "\n|---|{}", "--:|--:|".repeat(columns.len()));
    for line in LINES {
        let cells: Vec<String> = columns.iter().flat_map(|column| column.cells(line)).collect();
        if cells.iter().any(|cell| !cell.is_empty()) {
            let _ = writeln!(out, "| {} | {} |", line.label, cells.join(" | "));
        }
    }
    out.push('\n');
    for Column { store, notes, .. } in columns {
        for note in notes {
            let _ = writeln!(out, "- {store}: {note}.");
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::Figure::{Exact, Over};
    use super::*;

    #[test]
    fn only_rows_in_which_etch_is_worse_are_marked() {
        let mut column = Column::default();
        for (line, etcd, etch) in [
            (START, Over(120.0), Exact(67.0)),
            (COMPACTION, Exact(80.0), Over(120.0)),
            (SNAPSHOT_SPEED, Exact(300.0), Exact(200.0)),
            (HOT, Exact(4.0), Exact(11.0)),
            (COLD, Exact(40.0), Exact(11.0)),
            (ELECTIONS, Exact(0.0), Exact(0.0)),
        ] {
            column.etcd.set(line, etcd);
            column.etch.set(line, etch);
        }
        let table = table(&[column]);
        for cells in [
            "| over 120 s | 67 s |",
            "| 80 s | **over 120 s** (behind) |",
            "| 300 MB/s | **200 MB/s** (behind) |",
            "| 4.0 ms | **11 ms** (behind) |",
            "| 40 ms | 11 ms |",
            "| elections | 0 | 0 |",
        ] {
            assert!(table.contains(cells), "{cells} in {table}");
        }
        assert!(!table.contains(REPLACEMENT.label), "{table}");
    }
}
