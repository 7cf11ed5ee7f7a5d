//! The tables and the chart of `docs/reference/benchmarks.md`, and the small chart of the README:
//! chosen figures, each with its load in words.

use std::fmt::Write as _;
use std::ops::Range;

use crate::measure::Measure::{self, Anonymous, Cpu, P50, P99, Pause, Rate, Written};
use crate::ordinary::{FOLLOWER_MEMORY, IDLE_CPU};
use crate::rounds::Round;
use crate::rows::{self, Row};
use crate::table::Figures;

/// How many times longer the loads of the archive's rows last. The archive uploads only once a
/// second, so a short load would leave out much of the archive's work.
pub const ARCHIVE_TIME_FACTOR: u32 = 2;

/// Below this factor etch does not count as better: repeated runs differ by as much.
const BETTER: f64 = 1.15;

/// The benchmark name, metric and label of each line on the page.
const LINES: &[(&str, Measure, &str)] = &[
    ("steady-100", P50, "100 puts a second: median latency"),
    ("steady-1000", P50, "1,000 puts a second: median latency"),
    ("steady-5000", P99, "5,000 puts a second: 99th percentile"),
    ("steady-bursts", P50, "Steady puts beside bursts: median latency"),
    ("steady-lock", P50, "Hand-over of a lock: median latency"),
    ("cluster-put", Rate, "Highest rate of puts, from etch's load generator"),
    ("cluster-put-official", Rate, "Highest rate of puts, from etcd's benchmark tool"),
    ("cluster-get", Rate, "Highest rate of gets, from etch's load generator"),
    ("cluster-get-official", Rate, "Highest rate of gets, from etcd's benchmark tool"),
    ("cluster-kubernetes", Cpu, "A mix like Kubernetes': CPU for a request"),
    ("cluster-leader-killed", Pause, "Pause of writes after kill -9 of the leader"),
    ("idle", IDLE_CPU, "No clients: CPU of all members"),
    ("idle", FOLLOWER_MEMORY, "Memory of a follower with 100 MB of values"),
    ("cluster-put-memory", Anonymous, "Memory of all members for 100,000 puts at the highest rate"),
    ("steady-1000", Written, "1,000 puts a second: bytes written for a put"),
    ("steady-5000", Written, "5,000 puts a second: bytes written for a put"),
    ("steady-bursts", Written, "Steady puts beside bursts: bytes written for a put"),
    ("logins", Rate, "First logins with a password, one member"),
    ("logins", Written, "First logins, one member: bytes written for a login"),
    ("logins-repeated", Rate, "Repeated logins, one member"),
    ("logins-repeated-memory", Anonymous, "Memory for 200 repeated logins, one member"),
    ("12k-tls-cluster-put-official", Cpu, "12 kB, TLS: CPU for a put"),
    ("12k-watch", Cpu, "12 kB, one member: CPU for a watch event"),
    ("12k-tls-watch", Cpu, "12 kB, one member, TLS: CPU for a watch event"),
];

/// The lines of [`LINES`] that the README's chart shows, besides etch's worst line.
const HEADLINES: &[(&str, Measure)] = &[
    ("steady-1000", P50),
    ("cluster-put-official", Rate),
    ("cluster-leader-killed", Pause),
    ("idle", IDLE_CPU),
];

/// The figures of [`HEADLINES`] are medians of at least this many rounds.
const HEADLINE_ROUNDS_MIN: usize = 5;

/// The lines of the proxies' table, which are not in the chart.
const PROXIES: &[(&str, Measure, &str)] = &[
    ("proxy-put", Cpu, "gRPC proxy: a put"),
    ("proxy-get", Cpu, "gRPC proxy: a get"),
    ("proxy-get-cached", Cpu, "gRPC proxy: a cached get"),
    ("proxy-fan-out-10000", Cpu, "gRPC proxy: an event, for one of 10,000 watchers"),
    ("gateway-get", Cpu, "TCP gateway: a get"),
    ("gateway-bulk", Cpu, "TCP gateway: a key of 1 KiB in a list"),
    ("get", Cpu, "For comparison, the member's own time for a get"),
];

/// The label of each line of the archive's table, its row without an archive, and its row with one.
const ARCHIVE: &[(&str, &str, &str)] = &[
    ("Highest rate", "archive-off", "archive-on"),
    ("Highest rate, to a store that never answers", "archive-off", "archive-hangs"),
    ("5,000 puts a second", "archive-off-open", "archive-on-open"),
    ("1,000 puts of 12 kB a second", "archive-off-12k", "archive-on-12k"),
];

/// The rounds of each row of a run.
type Results<'a> = [(&'a Row, &'a [Round])];

/// The rows that the page needs.
pub fn rows() -> impl Iterator<Item = &'static Row> {
    let is_compared = |row: &Row| LINES.iter().chain(PROXIES).any(|(name, ..)| *name == row.name);
    rows::all().filter(move |row| is_compared(row) || is_archive(row))
}

/// Whether `row` belongs to the archive's table, which has no figures of etcd.
pub fn is_archive(row: &Row) -> bool {
    ARCHIVE.iter().any(|(_, without, with)| [*without, *with].contains(&row.name))
}

/// The number of rounds of `row`, if `asked` rounds are asked for. A row that is not a headline runs
/// only once if it takes 20 s or more on etcd.
pub fn rounds(row: &Row, asked: usize) -> usize {
    if HEADLINES.iter().any(|(name, _)| *name == row.name) {
        asked.max(HEADLINE_ROUNDS_MIN)
    } else if row.name.ends_with("-official") {
        1
    } else {
        asked
    }
}

struct Line {
    words: &'static str,
    etcd: String,
    etch: String,
    /// How many times better etch is.
    factor: f64,
    is_headline: bool,
}

impl Line {
    /// Returns the lines of `wanted` that have been measured.
    fn all(wanted: &[(&str, Measure, &'static str)], results: &Results<'_>) -> Vec<Line> {
        let line = |&(name, measure, words): &(&str, Measure, &'static str)| {
            let figures = figures(results, name, measure)?;
            let (etcd, etch) = figures.etcd.zip(figures.etch)?;
            let factor = if measure == Rate { etch / etcd } else { etcd / etch };
            Some(Line {
                words,
                etcd: with_unit(measure, etcd),
                etch: with_unit(measure, etch),
                factor,
                is_headline: HEADLINES.contains(&(name, measure)),
            })
        };
        wanted.iter().filter_map(line).collect()
    }
}

fn figures(results: &Results<'_>, name: &str, measure: Measure) -> Option<Figures> {
    let (_, rounds) = results.iter().find(|(row, _)| row.name == name)?;
    Some(Figures::of(rounds, measure))
}

fn comparison<'a>(heading: &str, lines: impl Iterator<Item = &'a Line>) -> String {
    let mut out = format!("\n## {heading}\n\n| Load | etcd | etch | Factor |\n|---|--:|--:|--:|\n");
    for Line { words, etcd, etch, factor, .. } in lines {
        let _ = writeln!(out, "| {words} | {etcd} | {etch} | {} |", digits(*factor));
    }
    out
}

/// The table of the CPU time that the archive adds to a put.
fn archive_table(results: &Results<'_>) -> String {
    let mut out = "\n## The archive\n\n\
         | Load | Puts without an archive | With an archive | CPU for a put without an archive | With an archive |\n\
         |---|--:|--:|--:|--:|\n"
        .to_owned();
    for (words, without, with) in ARCHIVE {
        let both = |measure| {
            let of = |name| figures(results, name, measure)?.etch;
            Some([of(without)?, of(with)?])
        };
        let Some((rates, cpu)) = both(Rate).zip(both(Cpu)) else { continue };
        let rates = rates.map(|rate| with_unit(Rate, rate)).join(" | ");
        let cpu = cpu.map(|cpu| with_unit(Cpu, cpu)).join(" | ");
        let _ = writeln!(out, "| {words} | {rates} | {cpu} |");
    }
    out
}

/// The figures of one run.
pub struct Page {
    members: Vec<Line>,
    proxies: Vec<Line>,
    archive_table: String,
}

impl Page {
    /// Extracts the page's figures from the results. Failed benchmarks are omitted.
    pub fn new(results: &Results<'_>) -> Page {
        Page {
            members: Line::all(LINES, results),
            proxies: Line::all(PROXIES, results),
            archive_table: archive_table(results),
        }
    }

    /// All tables in Markdown. The factor of a line decides whether the line counts as better.
    pub fn tables(&self) -> String {
        let within = |factors: Range<f64>| {
            self.members.iter().filter(move |line| factors.contains(&line.factor))
        };
        comparison("Where etch is better", self.members.iter().filter(|line| line.factor >= BETTER))
            + &comparison("Ties", within(1.0..BETTER))
            + &comparison("Where etch is behind", within(0.0..1.0))
            + &comparison("Proxies", self.proxies.iter())
            + &self.archive_table
    }

    /// The chart of all lines that compare members, as SVG.
    pub fn chart(&self) -> String {
        bars(&self.members.iter().collect::<Vec<_>>())
    }

    /// The README's chart, as SVG. It ends with the worst of the other lines, so that no
    /// measurement can hide a loss.
    pub fn small_chart(&self) -> String {
        let (mut shown, others): (Vec<&Line>, Vec<&Line>) =
            self.members.iter().partition(|line| line.is_headline);
        shown.extend(others.into_iter().min_by(|a, b| a.factor.total_cmp(&b.factor)));
        bars(&shown)
    }
}

/// Draws a bar for the factor of each line, on a logarithmic scale. Each label is above its bar, so
/// that the chart is narrow enough for a phone.
fn bars(lines: &[&Line]) -> String {
    const LINE_HEIGHT: usize = 38;
    const TOP: usize = 48;
    let highest = lines.iter().map(|line| line.factor).fold(10.0, f64::max);
    let lowest = lines.iter().map(|line| line.factor).fold(0.5, f64::min);
    let x = |factor: f64| 10.0 + 400.0 * (factor / lowest).ln() / (highest / lowest).ln();
    let bottom = TOP + LINE_HEIGHT * lines.len();
    let mut out = format!(
        "<svg xmlns='http://www.w3.org/2000/svg' width='560' viewBox='0 0 460 {}' font-family='sans-serif' font-size='13' fill='#1f2328'>\n\
         <rect width='100%' height='100%' fill='#fff'/>\n\
         <text x='10' y='18' font-weight='bold'>How many times better etch is than etcd</text>\n",
        bottom + 8
    );
    for factor in [1.0, 3.0, 10.0, 30.0, 100.0, 300.0].into_iter().filter(|it| *it <= highest) {
        let (x, y) = (x(factor), TOP - 4);
        let _ = writeln!(
            out,
            "<path d='M{x:.0} {y}V{bottom}' stroke='#e6eaef'/><text x='{x:.0}' y='40' text-anchor='middle'>{factor}</text>"
        );
    }
    for (at, Line { words, factor, .. }) in lines.iter().copied().enumerate() {
        let y = TOP + LINE_HEIGHT * at + 19;
        let [left, right] = [factor.min(1.0), factor.max(1.0)].map(x);
        let color = if *factor >= BETTER { "#0969da" } else { "#8c959f" };
        let width = (right - left).max(1.0);
        let (label_x, label_y) = (right + 6.0, y + 12);
        let label = digits(*factor);
        let remark = if label.starts_with('0') { " (etcd is better)" } else { "" };
        let _ = writeln!(out, "<text x='10' y='{}'>{words}</text>", y - 5);
        let _ = writeln!(
            out,
            "<rect x='{left:.0}' y='{y}' width='{width:.0}' height='15' fill='{color}'/><text x='{label_x:.0}' y='{label_y}'>{label}{remark}</text>"
        );
    }
    out + "</svg>\n"
}

fn with_unit(measure: Measure, value: f64) -> String {
    match measure {
        Rate => format!("{}/s", digits(value)),
        Cpu => format!("{} µs", digits(value)),
        Pause => format!("{} ms", digits(value)),
        P50 | P99 => format!("{} ms", digits(value / 1e3)),
        Written => format!("{} kB", digits(value / 1e3)),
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
        let compared = LINES.iter().chain(PROXIES).map(|(name, ..)| *name);
        for name in compared.chain(ARCHIVE.iter().flat_map(|(_, without, with)| [*without, *with]))
        {
            assert!(rows().any(|row| row.name == name), "{name}");
        }
        for &headline in HEADLINES {
            assert!(LINES.iter().any(|line| (line.0, line.1) == headline), "{headline:?}");
        }
    }

    #[test]
    fn a_headline_has_five_rounds_even_if_its_row_is_long() {
        let rounds_of = |name| rounds(rows().find(|row| row.name == name).unwrap(), 3);
        let names = ["cluster-put-official", "cluster-get-official", "cluster-put"];
        assert_eq!(names.map(rounds_of), [5, 1, 3]);
    }

    #[test]
    fn the_small_chart_has_the_headlines_and_the_worst_line() {
        let row = |name| rows().find(|row| row.name == name).unwrap();
        let headline = [vec![(Rate, 7300.0, 22_000.0)]];
        let put = [vec![(Rate, 17_000.0, 130_000.0)]];
        let memory = [vec![(Anonymous, 140.0, 160.0)]];
        let page = Page::new(&[
            (row("cluster-put-official"), &headline),
            (row("cluster-put"), &put),
            (row("cluster-put-memory"), &memory),
        ]);
        let chart = page.small_chart();
        assert_eq!(chart.matches("height='15'").count(), 2);
        assert!(chart.contains("etcd's benchmark tool"), "{chart}");
        assert!(chart.contains("Memory of all members"), "{chart}");
    }

    #[test]
    fn the_archives_cpu_is_compared_with_etch_without_an_archive() {
        let row = |name| rows().find(|row| row.name == name).unwrap();
        let off = [vec![(Rate, f64::NAN, 140_000.0), (Cpu, f64::NAN, 8.0)]];
        let on = [vec![(Rate, f64::NAN, 120_000.0), (Cpu, f64::NAN, 12.0)]];
        let tables = Page::new(&[(row("archive-off"), &off), (row("archive-on"), &on)]).tables();
        assert!(tables.contains("| 140,000/s | 120,000/s | 8.0 µs | 12 µs |"), "{tables}");
    }

    #[test]
    fn a_line_goes_to_the_table_that_its_factor_says() {
        let row = |name| rows().find(|row| row.name == name).unwrap();
        let put = [vec![(Rate, 8918.0, 52_758.0)]];
        let lock = [vec![(P50, 1900.0, 2000.0)]];
        let logins = [vec![(Rate, 20.0, 22.0)]];
        let page = Page::new(&[
            (row("cluster-put"), &put),
            (row("steady-lock"), &lock),
            (row("logins"), &logins),
        ]);
        let tables = page.tables();
        let (better, others) = tables.split_once("## Ties").unwrap();
        let (ties, behind) = others.split_once("## Where etch is behind").unwrap();
        assert!(better.contains("load generator | 8,900/s | 53,000/s | 5.9 |"), "{better}");
        assert!(ties.contains("one member | 20/s | 22/s | 1.1 |"), "{ties}");
        assert!(behind.contains("median latency | 1.9 ms | 2.0 ms | 0.95 |"), "{behind}");
        assert_eq!(page.chart().matches("height='15'").count(), 3);
    }
}
