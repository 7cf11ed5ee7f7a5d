//! The tables and the chart of `docs/reference/benchmarks.md`: chosen figures, each with its load in words.

use std::fmt::Write as _;

use crate::measure::Measure::{self, Cpu, P50, P99, Pause, Rate};
use crate::ordinary::{FOLLOWER_MEMORY, IDLE_CPU};
use crate::rounds::Round;
use crate::rows::{self, Row};
use crate::table::Figures;

/// Below this factor etch does not count as better: repeated runs differ by as much.
const BETTER: f64 = 1.15;

/// The benchmark name, metric and label of each line on the page.
const LINES: &[(&str, Measure, &str)] = &[
    ("steady-100", P50, "100 puts a second: median latency"),
    ("steady-1000", P50, "1,000 puts a second: median latency"),
    ("steady-5000", P99, "5,000 puts a second: 99th percentile"),
    ("steady-bursts", P50, "Steady puts beside bursts: median latency"),
    ("steady-lock", P50, "Hand-over of a lock: median latency"),
    ("steady-1000-10ms", P50, "1,000 puts a second, members 10 ms apart: median"),
    ("cluster-put", Rate, "Puts at most, from etch's load generator"),
    ("cluster-put-official", Rate, "Puts at most, from etcd's benchmark tool"),
    ("cluster-get", Rate, "Gets at most, from etch's load generator"),
    ("cluster-get-official", Rate, "Gets at most, from etcd's benchmark tool"),
    ("cluster-kubernetes", Cpu, "A mix like Kubernetes': CPU for a request"),
    ("cluster-leader-killed", Pause, "Pause of writes after kill -9 of the leader"),
    ("idle", IDLE_CPU, "No clients: CPU of all members"),
    ("idle", FOLLOWER_MEMORY, "Memory of a follower with 100 MB of values"),
    ("logins", Rate, "Logins with a password, one member"),
];

/// The rows that the page needs.
pub fn rows() -> impl Iterator<Item = &'static Row> {
    rows::all().filter(|row| LINES.iter().any(|(name, ..)| *name == row.name))
}

struct Line {
    words: &'static str,
    etcd: String,
    etch: String,
    /// How many times better etch is.
    factor: f64,
}

/// The figures of one run.
pub struct Page(Vec<Line>);

impl Page {
    /// Extracts the page's figures from the results. Failed benchmarks are omitted.
    pub fn new(rows: &[(&Row, &[Round])]) -> Page {
        let line = |&(name, measure, words): &(&str, Measure, &'static str)| {
            let (_, rounds) = rows.iter().find(|(row, _)| row.name == name)?;
            let Figures { etcd: Some(etcd), etch: Some(etch), .. } = Figures::of(rounds, measure)
            else {
                return None;
            };
            let factor = if measure == Rate { etch / etcd } else { etcd / etch };
            Some(Line {
                words,
                etcd: with_unit(measure, etcd),
                etch: with_unit(measure, etch),
                factor,
            })
        };
        Page(LINES.iter().filter_map(line).collect())
    }

    /// Where etch is better, and where it is not, in Markdown.
    pub fn tables(&self) -> String {
        let mut out = String::new();
        for (heading, is_better) in [("Where etch is better", true), ("Where it is not", false)] {
            out +=
                &format!("\n## {heading}\n\n| Load | etcd | etch | Factor |\n|---|--:|--:|--:|\n");
            let lines = self.0.iter().filter(|line| (line.factor >= BETTER) == is_better);
            for Line { words, etcd, etch, factor } in lines {
                let _ = writeln!(out, "| {words} | {etcd} | {etch} | {} |", digits(*factor));
            }
        }
        out
    }

    /// A bar for each factor, on a logarithmic scale, as SVG.
    pub fn chart(&self) -> String {
        const LINE_HEIGHT: usize = 22;
        const TOP: usize = 52;
        let x = |factor: f64| 400.0 + 60.0 * factor.clamp(0.5, 40.0).log2();
        let bottom = TOP + LINE_HEIGHT * self.0.len();
        let mut out = format!(
            "<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 780 {}' font-family='sans-serif' font-size='13' fill='#1f2328'>\n\
             <rect width='100%' height='100%' fill='#fff'/>\n\
             <text x='400' y='18' font-weight='bold'>How many times better etch is than etcd</text>\n",
            bottom + 8
        );
        for factor in [1.0, 2.0, 4.0, 8.0, 16.0, 32.0] {
            let x = x(factor);
            let y = TOP - 6;
            let _ = writeln!(
                out,
                "<path d='M{x} {y}V{bottom}' stroke='#d0d7de'/><text x='{x}' y='40' text-anchor='middle'>{factor}</text>"
            );
        }
        for (at, Line { words, factor, .. }) in self.0.iter().enumerate() {
            let y = TOP + LINE_HEIGHT * at;
            let [left, right] = [factor.min(1.0), factor.max(1.0)].map(x);
            let color = if *factor >= BETTER { "#0969da" } else { "#8c959f" };
            let text_y = y + 12;
            let width = (right - left).max(1.0);
            let label_x = right + 6.0;
            let label = digits(*factor);
            let _ = writeln!(out, "<text x='335' y='{text_y}' text-anchor='end'>{words}</text>");
            let _ = writeln!(
                out,
                "<rect x='{left:.0}' y='{y}' width='{width:.0}' height='15' fill='{color}'/><text x='{label_x:.0}' y='{text_y}'>{label}</text>"
            );
        }
        out + "</svg>\n"
    }
}

fn with_unit(measure: Measure, value: f64) -> String {
    match measure {
        Rate => format!("{}/s", digits(value)),
        Cpu => format!("{} µs", digits(value)),
        Pause => format!("{} ms", digits(value)),
        P50 | P99 => format!("{} ms", digits(value / 1e3)),
        _ if measure == IDLE_CPU => format!("{} % of a core", digits(value / 10.0)),
        _ => format!("{} MB", digits(value)),
    }
}

/// Rounds to two significant digits, because repeated runs agree no further.
pub fn digits(value: f64) -> String {
    if value == 0.0 {
        return "0".to_owned();
    }
    let unit = 10_f64.powf(value.log10().floor() - 1.0);
    match (value / unit).round() * unit {
        value if value < 1.0 => format!("{value:.2}"),
        value if value < 10.0 => format!("{value:.1}"),
        value if value < 1000.0 => format!("{value:.0}"),
        value => format!("{},{:03}", value.round() as u64 / 1000, value.round() as u64 % 1000),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_line_has_its_row() {
        assert!(LINES.iter().all(|(name, ..)| rows().any(|row| row.name == *name)));
    }

    #[test]
    fn a_line_goes_to_the_table_that_its_factor_says() {
        let row = |name| rows().find(|row| row.name == name).unwrap();
        let put = [vec![(Rate, 8918.0, 52_758.0)]];
        let lock = [vec![(P50, 1900.0, 2000.0)]];
        let page = Page::new(&[(row("cluster-put"), &put), (row("steady-lock"), &lock)]);
        let tables = page.tables();
        let (better, not) = tables.split_once("Where it is not").unwrap();
        assert!(better.contains("load generator | 8,900/s | 53,000/s | 5.9 |"), "{better}");
        assert!(not.contains("median latency | 1.9 ms | 2.0 ms | 0.95 |"), "{not}");
        assert_eq!(page.chart().matches("height='15'").count(), 2);
    }
}
