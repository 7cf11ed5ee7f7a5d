//! The output of `top`: request rates by key prefix, user and client.

use std::cmp::Reverse;
use std::fmt::Write as _;
use std::io::Write as _;

use etch_cli::Failure;
use etch_cli::columns::{columns, short, visible};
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

/// The counter by which rows are sorted, in descending order (`--sort`).
#[derive(Clone, Copy, Debug)]
pub struct Sort(fn(&Load) -> u64);

impl Sort {
    /// The valid values of `--sort`.
    pub const NAMES: &[&str] =
        &["requests", "reads", "writes", "leases", "watches", "events", "received", "sent"];

    /// Parses a value of `--sort`.
    pub fn named(name: &str) -> Option<Self> {
        let all: [fn(&Load) -> u64; 8] = [
            requests,
            |load| load.reads,
            |load| load.writes,
            |load| load.leases,
            |load| load.watches,
            |load| load.events,
            |load| load.received_bytes,
            |load| load.sent_bytes,
        ];
        Self::NAMES.iter().zip(all).find(|(known, _)| **known == name).map(|(_, sort)| Self(sort))
    }
}

fn requests(load: &Load) -> u64 {
    load.reads + load.writes + load.leases + load.watches + load.others
}

/// The display options of `top`.
pub struct View {
    /// How requests are grouped.
    pub by: By,
    /// The sort order of the rows.
    pub sort: Sort,
    /// The names of the members whose requests are shown.
    pub members: Vec<String>,
    /// Only prefixes, users and addresses that contain this text are shown.
    pub filter: String,
    /// The maximum number of rows in each table.
    pub limit: usize,
}

const HEADINGS: [&str; 8] =
    ["REQUESTS", "READS", "WRITES", "LEASES", "EVENTS", "RECEIVED", "SENT", ""];

impl View {
    /// Returns the tables that `by` selects, with their rows filtered, sorted and limited.
    fn lists(&self, answer: &TopResponse) -> Vec<(&'static str, Vec<NamedLoad>)> {
        let all = [
            (By::Prefix, "PREFIX", &answer.prefixes),
            (By::User, "USER", &answer.users),
            (By::Address, "CLIENT", &answer.addresses),
        ];
        let chosen = all.into_iter().filter(|(by, _, _)| self.by == By::All || self.by == *by);
        let list = |list: &[NamedLoad]| {
            let has = |one: &&NamedLoad| name(one).contains(&self.filter);
            let mut list: Vec<NamedLoad> = list.iter().filter(has).cloned().collect();
            list.sort_by_cached_key(|one| {
                let load = one.load.unwrap_or_default();
                (Reverse(self.sort.0(&load)), Reverse(requests(&load)), name(one))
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
        self.text_of(answer, self.shown(answer))
    }

    /// Like [`Self::text`], but fits the output into `lines` lines by giving all tables the same
    /// row limit. The limit is at least one row.
    pub fn text_within(&self, answer: &TopResponse, lines: usize) -> String {
        let mut lists = self.shown(answer);
        // Each table takes 3 lines besides its rows: a blank line, the headings and the total. The
        // title takes 1 more.
        let taken =
            |rows: usize| 1 + lists.iter().map(|(_, l)| 3 + l.len().min(rows)).sum::<usize>();
        let longest = lists.iter().map(|(_, list)| list.len()).max().unwrap_or(0);
        let rows = (1..=longest).rev().find(|rows| taken(*rows) <= lines).unwrap_or(1);
        lists.iter_mut().for_each(|(_, list)| list.truncate(rows));
        self.text_of(answer, lists)
    }

    fn text_of(&self, answer: &TopResponse, lists: Vec<(&str, Vec<NamedLoad>)>) -> String {
        let mut out = String::new();
        let seconds = answer.counted_ms as f64 / 1e3;
        let members = visible(self.members.join(", ").as_bytes());
        let on = if members.is_empty() { "" } else { " on " };
        let _ = writeln!(out, "Requests per second over {seconds:.1} s{on}{members}");
        let total = row(answer.total, "(total)".to_owned(), answer.counted_ms);
        for (heading, list) in lists {
            let rows = list.iter().map(|one| row(one.load, name(one), answer.counted_ms));
            let rows: Vec<Vec<String>> = rows.chain([total.clone()]).collect();
            let mut headings = HEADINGS;
            headings[HEADINGS.len() - 1] = heading;
            let _ = write!(out, "\n{}", columns(&headings, &rows));
        }
        out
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

fn row(load: Option<Load>, name: String, ms: u64) -> Vec<String> {
    let load = load.unwrap_or_default();
    let each = |count: u64| count as f64 * 1e3 / ms.max(1) as f64;
    let rate = |count: u64| match each(count) {
        rate if rate == 0.0 || rate >= 9.95 => format!("{rate:.0}"),
        rate => format!("{rate:.1}"),
    };
    let name = short(&name);
    let counts = [requests(&load), load.reads, load.writes, load.leases, load.events];
    let bytes = [load.received_bytes, load.sent_bytes].map(|count| size(each(count) as u64));
    counts.into_iter().map(rate).chain(bytes).chain([name]).collect()
}

impl Display {
    /// Prints the requests of one interval.
    pub fn top(&self, answer: &TopResponse, view: &View) -> Result<(), Failure> {
        if self.format == Format::Table {
            for (heading, list) in view.lists(answer) {
                let rows = list.iter().map(|one| row(one.load, name(one), answer.counted_ms));
                let rows: Vec<Vec<String>> = rows.collect();
                let mut headings = HEADINGS;
                headings[HEADINGS.len() - 1] = heading;
                print(table(&headings, &rows).as_bytes())?;
            }
            return Ok(());
        }
        let mut chosen = TopResponse { counted_ms: answer.counted_ms, ..TopResponse::default() };
        (chosen.header, chosen.total) = (answer.header, answer.total);
        for (heading, list) in view.lists(answer) {
            *match heading {
                "PREFIX" => &mut chosen.prefixes,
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
                let _ = write!(
                    out,
                    "\"{kind}\" : {named}\n\"Reads\" : {}\n\"Writes\" : {}\n\"Leases\" : {}\n\"Watches\" : {}\n\
                     \"Others\" : {}\n\"Events\" : {}\n\"ReceivedBytes\" : {}\n\"SentBytes\" : {}\n\n",
                    load.reads,
                    load.writes,
                    load.leases,
                    load.watches,
                    load.others,
                    load.events,
                    load.received_bytes,
                    load.sent_bytes,
                );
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
            total: Some(Load { reads: 31, sent_bytes: 4300, ..Load::default() }),
            prefixes: vec![one("/a/", 1, 4000), one("/b/", 30, 300), one("/c/", 29, 0)],
            ..TopResponse::default()
        };
        let view = |sort, filter: &str| View {
            by: By::All,
            sort: Sort::named(sort).expect("a number"),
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
        assert_eq!(cells, ["0.5", "0.5", "0", "0", "0", "0", "B", "2.0", "kB", "/a/"]);
        let long = super::row(None, "L".repeat(5000), 1).pop().expect("a name");
        assert!(long.starts_with("LL") && long.len() < 200, "{long}");
        // The output has a table of prefixes and an empty table of clients.
        let lines = |lines| view("sent", "").text_within(&answer, lines).lines().count();
        assert_eq!([100, 9, 8, 7].map(lines), [9, 9, 8, 8]);
    }

    #[test]
    fn what_has_no_prefix_is_called_so() {
        assert_eq!(name(&NamedLoad::default()), "(no common prefix)");
    }

    #[test]
    fn every_name_of_the_flags_has_its_meaning() {
        assert!(By::NAMES.iter().all(|name| By::named(name).is_some()));
        assert!(Sort::NAMES.iter().all(|name| Sort::named(name).is_some()));
        assert_eq!((By::named("x"), Sort::named("x").is_none()), (None, true));
    }
}
