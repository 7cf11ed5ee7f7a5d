//! The figures of the routine jobs, and their table for `docs/reference/benchmarks.md`.

use std::fmt::Write as _;

use crate::page::digits;

/// The percentiles of the puts' latency that the table shows.
pub const PERCENTILES: [f64; 3] = [99.0, 99.9, 100.0];

/// The results of one job in one round.
#[derive(Clone, Copy, Debug)]
pub struct Figures {
    /// The duration of the job.
    pub seconds: f64,
    /// The [`PERCENTILES`] of the successful puts.
    pub latencies_ms: [f64; 3],
    /// The number of puts that ended with an error.
    pub failed_puts: u64,
    /// The rise of the raft term. No member fails, so each election is needless.
    pub elections: u64,
}

/// A row of the table: the rounds of one job on one disk.
#[derive(Clone)]
pub struct Line {
    /// The text of the first column.
    pub label: String,
    /// The rounds of etch.
    pub etch: Vec<Figures>,
    /// The rounds of etcd.
    pub etcd: Vec<Figures>,
}

impl Line {
    /// Creates a row without figures.
    pub fn new(job: &str, is_limited: bool) -> Self {
        let label = if is_limited { format!("limited disk: {job}") } else { job.to_owned() };
        Self { label, etch: Vec::new(), etcd: Vec::new() }
    }

    /// Formats a time as the median of the rounds.
    fn time(&self, figure: impl Fn(&Figures) -> f64) -> String {
        self.cell(digits, |rounds| {
            let mut all: Vec<f64> = rounds.iter().map(&figure).collect();
            all.sort_by(f64::total_cmp);
            all[all.len() / 2]
        })
    }

    /// Formats a count as the sum of the rounds, because a median would hide a single failure.
    fn count(&self, figure: impl Fn(&Figures) -> u64) -> String {
        self.cell(|sum| sum.to_string(), |rounds| rounds.iter().map(&figure).sum::<u64>() as f64)
    }

    /// Formats etch's figure, in bold if it is worse, and then etcd's figure in parentheses.
    fn cell(&self, text: fn(f64) -> String, combine: impl Fn(&[Figures]) -> f64) -> String {
        let figure = |rounds: &[Figures]| (!rounds.is_empty()).then(|| combine(rounds));
        match (figure(&self.etch), figure(&self.etcd)) {
            // A difference that the table does not show does not count.
            (Some(etch), Some(etcd)) if etch > etcd && text(etch) != text(etcd) => {
                format!("**{}** ({})", text(etch), text(etcd))
            }
            (etch, Some(etcd)) => format!("{} ({})", etch.map_or("-".into(), text), text(etcd)),
            (etch, None) => etch.map_or("-".into(), text),
        }
    }
}

/// Formats the rows as one Markdown table. `rounds` is the number of rounds that were attempted.
pub fn table(store: &str, lines: &[Line], rounds: usize) -> String {
    let mut out = format!(
        "\n| {store} | Duration, s | p99 of puts, ms | p99.9, ms | Slowest put, ms | Failed puts | Elections |\n\
         |---|--:|--:|--:|--:|--:|--:|\n"
    );
    for line in lines {
        let mut cells = vec![line.time(|figures| figures.seconds)];
        cells.extend((0..PERCENTILES.len()).map(|at| line.time(|f| f.latencies_ms[at])));
        cells.extend([line.count(|f| f.failed_puts), line.count(|f| f.elections)]);
        let _ = writeln!(out, "| {} | {} |", line.label, cells.join(" | "));
    }
    let _ = writeln!(
        out,
        "\nRounds: {rounds}. Times are medians, and counts are sums. etcd is in parentheses, and etch is bold where it is behind."
    );
    for line in lines {
        for (name, measured) in [("etch", line.etch.len()), ("etcd", line.etcd.len())] {
            if (1..rounds).contains(&measured) {
                let _ =
                    writeln!(out, "- {}: {name} has only {measured} of the rounds.", line.label);
            }
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round(slowest: f64, failed_puts: u64) -> Figures {
        Figures { seconds: 12.0, latencies_ms: [3.0, 5.0, slowest], failed_puts, elections: 0 }
    }

    #[test]
    fn times_are_medians_and_counts_are_sums() {
        let mut line = Line::new("save", true);
        line.etch = vec![round(900.0, 0), round(20.0, 7), round(30.0, 0)];
        line.etcd = vec![round(800.0, 0), round(700.0, 0), round(10.0, 0)];
        let table = table("1 GiB", &[line], 3);
        let row = "| limited disk: save | 12 (12) | 3.0 (3.0) | 5.0 (5.0) | 30 (700) | **7** (0) | 0 (0) |";
        assert!(table.contains(row) && !table.contains("only"), "{table}");
    }

    #[test]
    fn missing_rounds_are_shown() {
        let mut line = Line::new("save", false);
        line.etcd = vec![round(800.0, 0)];
        let table = table("1 GiB", &[line], 3);
        assert!(table.contains("| - (800) |"), "{table}");
        assert!(table.contains("- save: etcd has only 1 of the rounds."), "{table}");
    }
}
