//! The output of `top`: request rates by key prefix, user and client, and what each client holds.

use std::cmp::Reverse;
use std::fmt::Write as _;
use std::io::Write as _;

use etch_cli::Failure;
use etch_cli::columns::{columns, short, shorten, visible, widths};
use etch_cli::table::table;
use etch_client::etchpb::{Load, NamedLoad, TopResponse};
use etch_gotext::{quote, size};

use super::{Display, Format, fields, print};

/// How `top` groups requests (`--by`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum By {
    /// By key prefix.
    Prefix,
    /// By user.
    User,
    /// By client address.
    Address,
    /// By prefix, user and address, in separate tables.
    All,
}

impl By {
    /// The valid values of `--by`.
    pub const NAMES: &[&str] = &["prefix", "user", "address", "all"];

    /// Parses a value of `--by`.
    pub fn named(name: &str) -> Option<Self> {
        let all = [Self::Prefix, Self::User, Self::Address, Self::All];
        Self::NAMES.iter().zip(all).find(|(known, _)| **known == name).map(|(_, by)| by)
    }
}

/// A column of the tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Column {
    /// All requests.
    Requests,
    /// Reads of keys.
    Reads,
    /// Writes and transactions.
    Writes,
    /// Requests about leases.
    Leases,
    /// Watchers that were started.
    Watches,
    /// Requests that have failed.
    Failed,
    /// Events that were sent.
    Events,
    /// Bytes of requests.
    Received,
    /// Bytes of responses and events.
    Sent,
    /// The time spent on requests.
    Time,
    /// Connections that are open now.
    Connections,
    /// Watchers that exist now.
    Watchers,
}

impl Column {
    /// The valid values of `--sort`. A heading is the name in upper case.
    pub const NAMES: &[&str] = &[
        "requests",
        "reads",
        "writes",
        "leases",
        "watches",
        "failed",
        "events",
        "received",
        "sent",
        "time",
        "connections",
        "watchers",
    ];

    /// The columns in the order of [`Self::NAMES`].
    const ALL: [Self; 12] = [
        Self::Requests,
        Self::Reads,
        Self::Writes,
        Self::Leases,
        Self::Watches,
        Self::Failed,
        Self::Events,
        Self::Received,
        Self::Sent,
        Self::Time,
        Self::Connections,
        Self::Watchers,
    ];

    /// Parses a value of `--sort`.
    pub fn named(name: &str) -> Option<Self> {
        Self::NAMES.iter().position(|known| *known == name).map(|at| Self::ALL[at])
    }

    /// Whether the column shows what a client holds now. Prefixes have no such columns.
    pub fn is_held(self) -> bool {
        matches!(self, Self::Connections | Self::Watchers)
    }

    fn of(self, load: &Load) -> u64 {
        match self {
            Self::Requests => requests(load),
            Self::Reads => load.reads,
            Self::Writes => load.writes,
            Self::Leases => load.leases,
            Self::Watches => load.watches,
            Self::Failed => load.failed,
            Self::Events => load.events,
            Self::Received => load.received_bytes,
            Self::Sent => load.sent_bytes,
            Self::Time => load.time_us,
            Self::Connections => load.connections,
            Self::Watchers => load.watchers,
        }
    }

    /// Formats this column's number of `load`, which is a part of `answer`.
    fn cell(self, load: &Load, answer: &TopResponse) -> String {
        let count = self.of(load);
        let per_second = count as f64 * 1e3 / answer.counted_ms.max(1) as f64;
        let rounded = |rate: f64| format!("{rate:.*}", usize::from(rate > 0.0 && rate < 9.95));
        let text = match self {
            Self::Received | Self::Sent => size(per_second as u64),
            Self::Time => format!("{} ms", rounded(per_second / 1e3)),
            Self::Connections | Self::Watchers => count.to_string(),
            _ => rounded(per_second),
        };
        let is_complete = self != Self::Failed || answer.has_failures;
        match count {
            _ if is_complete => text,
            0 => "?".to_owned(),
            _ => format!("{text}+"),
        }
    }
}

fn requests(load: &Load) -> u64 {
    load.reads + load.writes + load.leases + load.watches + load.others
}

/// The display options of `top`.
pub struct View {
    /// How requests are grouped.
    pub by: By,
    /// The column by which the rows are sorted, in descending order.
    pub sort: Column,
    /// The names of the members whose requests are shown.
    pub members: Vec<String>,
    /// Only prefixes, users and addresses that contain this text are shown.
    pub filter: String,
    /// The maximum number of rows in each table.
    pub limit: usize,
}

/// The heading of the prefixes' names.
const PREFIX: &str = "PREFIX";
/// The width from which a terminal has room for all columns, and for the names.
const WIDE: usize = 118;
/// Explains the cells of a response without `has_failures`.
const INCOMPLETE: &str = "? and +: a member is too old to report these numbers";

impl View {
    /// Returns the tables that `by` selects, with their rows filtered, sorted and limited.
    fn lists(&self, answer: &TopResponse) -> Vec<(&'static str, Vec<NamedLoad>)> {
        let all = [
            (By::Prefix, PREFIX, &answer.prefixes),
            (By::User, "USER", &answer.users),
            (By::Address, "CLIENT", &answer.addresses),
        ];
        let chosen = all.into_iter().filter(|(by, _, _)| self.by == By::All || self.by == *by);
        let chosen = chosen.filter(|(by, _, _)| *by != By::Prefix || !self.sort.is_held());
        let list = |list: &[NamedLoad]| {
            let has = |one: &&NamedLoad| name(one).contains(&self.filter);
            let mut list: Vec<NamedLoad> = list.iter().filter(has).cloned().collect();
            list.sort_by_cached_key(|one| {
                let load = one.load.unwrap_or_default();
                (Reverse(self.sort.of(&load)), Reverse(requests(&load)), name(one))
            });
            list.truncate(self.limit);
            list
        };
        chosen.map(|(_, heading, of)| (heading, list(of))).collect()
    }

    /// Returns the tables for the text output. With `--by=all`, an empty user table is omitted.
    fn shown(&self, answer: &TopResponse) -> Vec<(&'static str, Vec<NamedLoad>)> {
        let mut lists = self.lists(answer);
        lists
            .retain(|(heading, list)| *heading != "USER" || !list.is_empty() || self.by != By::All);
        lists
    }

    /// Renders the tables of request rates, one below the other.
    pub fn text(&self, answer: &TopResponse) -> String {
        self.text_of(answer, self.shown(answer), etch_cli::layout::width())
    }

    /// Like [`Self::text`], but fits the output into `lines` lines by giving all tables the same
    /// row limit. The limit is at least one row. If `width` is small, some columns are left out.
    pub fn text_within(&self, answer: &TopResponse, lines: usize, width: usize) -> String {
        let mut lists = self.shown(answer);
        // Each table takes 3 lines besides its rows: a blank line, the headings and the total. The
        // title takes 1 more, and so does its note.
        let title = if answer.has_failures { 1 } else { 2 };
        let taken =
            |rows: usize| title + lists.iter().map(|(_, l)| 3 + l.len().min(rows)).sum::<usize>();
        let longest = lists.iter().map(|(_, list)| list.len()).max().unwrap_or(0);
        let rows = (1..=longest).rev().find(|rows| taken(*rows) <= lines).unwrap_or(1);
        lists.iter_mut().for_each(|(_, list)| list.truncate(rows));
        self.text_of(answer, lists, width)
    }

    fn text_of(
        &self,
        answer: &TopResponse,
        lists: Vec<(&str, Vec<NamedLoad>)>,
        width: usize,
    ) -> String {
        let mut out = String::new();
        let seconds = answer.counted_ms as f64 / 1e3;
        let members = visible(self.members.join(", ").as_bytes());
        let on = if members.is_empty() { "" } else { " on " };
        let _ = writeln!(out, "Requests per second over {seconds:.1} s{on}{members}");
        if !answer.has_failures {
            let _ = writeln!(out, "{INCOMPLETE}");
        }
        for (heading, mut list) in lists {
            list.push(NamedLoad { name: "(total)".into(), load: answer.total, ..<_>::default() });
            let (headings, mut rows) = self.cells(answer, heading, &list, width);
            let headings: Vec<&str> = headings.iter().map(String::as_str).collect();
            let used: usize = widths(&headings, &rows).iter().rev().skip(1).map(|it| it + 2).sum();
            let room = width.saturating_sub(used).clamp(heading.len(), WIDE);
            rows.iter_mut().filter_map(|row| row.last_mut()).for_each(|it| *it = shorten(it, room));
            let _ = write!(out, "\n{}", columns(&headings, &rows));
        }
        out
    }

    /// Returns the headings and the rows of one table. `heading` is that of the names, which come last.
    fn cells(
        &self,
        answer: &TopResponse,
        heading: &str,
        list: &[NamedLoad],
        width: usize,
    ) -> (Vec<String>, Vec<Vec<String>>) {
        let is_shown = |column: &Column| match column {
            _ if *column == self.sort => true,
            Column::Watches => false,
            Column::Connections | Column::Watchers => heading != PREFIX,
            Column::Reads | Column::Writes => heading == PREFIX || width >= WIDE,
            Column::Leases | Column::Received => width >= WIDE,
            Column::Requests | Column::Failed | Column::Events | Column::Sent | Column::Time => {
                true
            }
        };
        let shown = || Column::ALL.iter().zip(Column::NAMES).filter(|(column, _)| is_shown(column));
        let row = |one: &NamedLoad| {
            let load = one.load.unwrap_or_default();
            let cells = shown().map(|(column, _)| column.cell(&load, answer));
            cells.chain([short(&name(one))]).collect()
        };
        let headings = shown().map(|(_, name)| name.to_uppercase()).chain([heading.to_owned()]);
        (headings.collect(), list.iter().map(row).collect())
    }
}

/// A prefix, a user or an address as text.
fn name(one: &NamedLoad) -> String {
    match (one.name.is_empty(), one.prefix.is_empty()) {
        (false, _) => visible(one.name.as_bytes()),
        (true, false) => visible(&one.prefix),
        (true, true) => "(no common prefix)".to_owned(),
    }
}

impl Display {
    /// Prints the requests of one interval.
    pub fn top(&self, answer: &TopResponse, view: &View) -> Result<(), Failure> {
        if !answer.has_failures && self.format != Format::Simple {
            eprintln!("{INCOMPLETE}");
        }
        if self.format == Format::Table {
            for (heading, list) in view.lists(answer) {
                let (headings, rows) = view.cells(answer, heading, &list, usize::MAX);
                let headings: Vec<&str> = headings.iter().map(String::as_str).collect();
                print(table(&headings, &rows).as_bytes())?;
            }
            return Ok(());
        }
        let mut chosen = TopResponse { counted_ms: answer.counted_ms, ..TopResponse::default() };
        (chosen.header, chosen.total) = (answer.header, answer.total);
        (chosen.has_costs, chosen.has_failures) = (true, answer.has_failures);
        for (heading, list) in view.lists(answer) {
            *match heading {
                PREFIX => &mut chosen.prefixes,
                "USER" => &mut chosen.users,
                _ => &mut chosen.addresses,
            } = list;
        }
        self.message(
            &chosen,
            |out| out.extend_from_slice(view.text(answer).as_bytes()),
            |out| self.top_fields(&chosen, out),
        )
    }

    fn top_fields(&self, answer: &TopResponse, out: &mut Vec<u8>) {
        fields::header(out, answer.header.as_ref(), self.hex);
        let _ = writeln!(out, "\"CountedMs\" : {}", answer.counted_ms);
        let lists = [&answer.prefixes, &answer.users, &answer.addresses];
        for (kind, list) in ["Prefix", "User", "Address"].iter().zip(lists) {
            for one in list {
                let load = one.load.unwrap_or_default();
                let named = if one.name.is_empty() { quote(&one.prefix) } else { quote(&one.name) };
                let _ = writeln!(
                    out,
                    "\"{kind}\" : {named}\n\"Reads\" : {}\n\"Writes\" : {}\n\"Leases\" : {}\n\"Watches\" : {}\n\
                     \"Others\" : {}\n\"Events\" : {}\n\"ReceivedBytes\" : {}\n\"SentBytes\" : {}",
                    load.reads,
                    load.writes,
                    load.leases,
                    load.watches,
                    load.others,
                    load.events,
                    load.received_bytes,
                    load.sent_bytes,
                );
                let _ = writeln!(out, "\"TimeUs\" : {}", load.time_us);
                if *kind != "Prefix" {
                    let _ = writeln!(out, "\"Connections\" : {}", load.connections);
                    let _ = writeln!(out, "\"Watchers\" : {}", load.watchers);
                }
                if answer.has_failures {
                    let _ = writeln!(out, "\"Failed\" : {}", load.failed);
                }
                out.push(b'\n');
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_busiest_come_first_with_their_rates() {
        let one = |prefix: &'static str, reads, sent_bytes| NamedLoad {
            prefix: prefix.into(),
            load: Some(Load { reads, sent_bytes, ..Load::default() }),
            ..NamedLoad::default()
        };
        let answer = TopResponse {
            counted_ms: 2000,
            has_failures: true,
            total: Some(Load { reads: 31, sent_bytes: 4300, ..Load::default() }),
            prefixes: vec![one("/a/", 1, 4000), one("/b/", 30, 300), one("/c/", 29, 0)],
            ..TopResponse::default()
        };
        let view = |sort, filter: &str| View {
            by: By::All,
            sort: Column::named(sort).expect("a number"),
            members: vec!["m1".into(), "m2".into()],
            filter: filter.to_owned(),
            limit: 2,
        };
        let names =
            |view: View| -> Vec<String> { view.lists(&answer)[0].1.iter().map(name).collect() };
        assert_eq!(names(view("requests", "")), ["/b/", "/c/"]);
        assert_eq!(names(view("sent", "")), ["/a/", "/b/"]);
        assert_eq!(names(view("sent", "b")), ["/b/"]);
        let text = view("sent", "a").text(&answer);
        assert!(text.starts_with("Requests per second over 2.0 s on m1, m2\n"), "{text}");
        let row = text.lines().find(|line| line.ends_with("/a/")).expect("it is there");
        let cells: Vec<&str> = row.split_whitespace().collect();
        assert_eq!(
            cells,
            ["0.5", "0.5", "0", "0", "0", "0", "0", "B", "2.0", "kB", "0", "ms", "/a/"]
        );
        let long = [NamedLoad { name: "L".repeat(5000), ..NamedLoad::default() }];
        let long = view("sent", "").cells(&answer, "USER", &long, 0).1[0].pop().expect("a name");
        assert!(long.starts_with("LL") && long.len() < 200, "{long}");
        // The output has a table of prefixes and an empty table of clients.
        let lines = |lines| view("sent", "").text_within(&answer, lines, 80).lines().count();
        assert_eq!([100, 9, 8, 7].map(lines), [9, 9, 8, 8]);
    }

    /// A response with one client, and the view of its table.
    fn of_client(load: Load, has_failures: bool, sort: &str) -> (TopResponse, View) {
        let client = NamedLoad { name: "10.0.0.1".into(), load: Some(load), ..<_>::default() };
        let addresses = vec![client];
        let answer = TopResponse { counted_ms: 2000, has_failures, addresses, ..<_>::default() };
        let sort = Column::named(sort).expect("a column");
        (answer, View { by: By::All, sort, members: Vec::new(), filter: String::new(), limit: 10 })
    }

    #[test]
    fn every_table_shows_the_column_by_which_it_is_sorted() {
        for sort in Column::NAMES {
            let (answer, view) = of_client(Load::default(), true, sort);
            for text in [view.text(&answer), view.text_within(&answer, 24, 80)] {
                let mut headings = text.lines().filter(|line| line.contains("REQUESTS"));
                assert!(headings.all(|line| line.contains(&sort.to_uppercase())), "{text}");
                assert!(text.contains("CLIENT"), "{text}");
            }
            let narrow = view.text_within(&answer, 24, 80);
            assert!(narrow.lines().all(|line| line.len() <= 80), "{narrow}");
        }
    }

    #[test]
    fn what_a_member_has_not_reported_is_not_shown_as_zero() {
        let cell = |failed, has_failures| {
            let load = Load { failed, ..Load::default() };
            let (answer, view) = of_client(load, has_failures, "failed");
            assert_eq!(view.text(&answer).contains(INCOMPLETE), !has_failures);
            Column::Failed.cell(&load, &answer)
        };
        assert_eq!([cell(0, true), cell(40, true)], ["0", "20"]);
        assert_eq!([cell(0, false), cell(40, false)], ["?", "20+"]);
    }

    #[test]
    fn what_has_no_prefix_is_called_so() {
        assert_eq!(name(&NamedLoad::default()), "(no common prefix)");
    }

    #[test]
    fn every_name_of_the_flags_has_its_meaning() {
        assert!(By::NAMES.iter().all(|name| By::named(name).is_some()));
        assert!(Column::NAMES.iter().all(|name| Column::named(name).is_some()));
        assert_eq!((By::named("x"), Column::named("x").is_none()), (None, true));
    }
}
