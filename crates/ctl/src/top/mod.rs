//! `top`: shows request rates by key prefix, user and client, either once or as continuously
//! refreshed tables.

mod keys;
mod members;
mod sample;

use std::io::{IsTerminal as _, stdout};
use std::time::Duration;

use etch_cli::{Command, Failure, Flag, Matches};
use etch_client::etchpb::TopResponse;
use rustix::termios::tcgetwinsize;

use self::members::Members;
use crate::connect::Parts;
use crate::display::top::{By, Column, View};
use crate::display::{Format, print};
use crate::endpoint;
use crate::{bad_args, bad_feature, exit, groups};

const LONG: &str = "Shows requests per second by key prefix, user and client. TIME is the time spent on these requests
in each second. FAILED counts the requests that ended with an error or a timeout.
CONNECTIONS and WATCHERS are what a user or client holds now.
In a terminal the tables are redrawn after each interval, until q is pressed. Otherwise, or with --once or an output
format other than simple, the requests of one interval are printed; json has their number, not their rate.

Each member counts the requests that it receives. With --cluster, or several endpoints, the counts are added up.
Only etch has these counts.";

/// Returns the definition of the `top` command.
pub fn command() -> Command {
    Command::new("top [options]", "Shows requests by key prefix, user and client", run)
        .long(LONG)
        .example("  etchctl top --cluster\n  etchctl top --by=user --sort=sent\n  etchctl top --sort=watchers\n  etchctl top --interval=10s -w json")
        .group(groups::CLUSTER)
        .own()
        .flags(vec![
            endpoint::cluster_flag(),
            Flag::text("by", "all", "Lists that are shown; prefix, user, address, or all")
                .values(By::NAMES),
            Flag::text("sort", "requests", "Order; requests, reads, writes, leases, watches, failed, events, received, sent, time, connections, or watchers")
                .values(Column::NAMES),
            Flag::text("filter", "", "Show only prefixes, users and addresses that contain this"),
            Flag::uint32("limit", 10, "Maximum number of lines of each kind"),
            Flag::duration("interval", 2_000_000_000, "Time that is measured (if 0, the average since the start is printed once)").with_units(),
            Flag::switch("once", "Print one table"),
        ])
}

fn run(matches: &Matches) -> Result<(), Failure> {
    let mut view = view(matches)?;
    let interval = matches.duration_ns("interval");
    let interval =
        u64::try_from(interval).map_err(|_| bad_args("--interval cannot be negative"))?;
    let interval = Duration::from_nanos(interval);
    let parts = Parts::new(matches)?;
    let mut members = Members::new(&parts)?;
    let is_live = parts.display.format == Format::Simple && stdout().is_terminal();
    let is_live = is_live && !matches.is_on("once") && !interval.is_zero();
    parts.runtime.block_on(async {
        if !is_live {
            let answer = measure(&mut members, interval).await?;
            view.members = members.names(interval.is_zero());
            parts.display.top(&answer, &view)?;
            return members.check_reached();
        }
        tokio::select! {
            biased;
            ended = keys::quit() => ended,
            ended = live(&mut members, interval, &mut view) => ended,
        }
    })
}

/// Returns the request counts of one interval. A zero interval means the counts since each member's
/// start.
async fn measure(members: &mut Members<'_>, interval: Duration) -> Result<TopResponse, Failure> {
    members.ask(Duration::MAX).await;
    let Some(all) = members.since_start() else { return Err(failed(&members.failures())) };
    if interval.is_zero() {
        members.failures().iter().for_each(|why| eprintln!("{why}"));
        return Ok(all);
    }
    if !members.failures().is_empty() {
        // Poll again, so that the interval does not include the wait for the failed endpoints.
        members.ask(Duration::MAX).await;
    }
    members.pause(interval).await;
    members.ask(Duration::MAX).await;
    let Some(answer) = members.between() else { return Err(failed(&members.left_out())) };
    members.left_out().iter().for_each(|why| eprintln!("{why}"));
    Ok(answer)
}

/// Redraws the tables after each interval.
async fn live(
    members: &mut Members<'_>,
    interval: Duration,
    view: &mut View,
) -> Result<(), Failure> {
    members.ask(interval).await;
    if members.since_start().is_none() {
        return Err(failed(&members.failures()));
    }
    print(b"\x1b[2J")?;
    loop {
        members.pause(interval).await;
        members.ask(Duration::MAX).await;
        view.members = members.names(false);
        draw(view, members.between().as_ref(), &[members.left_out(), members.missed()].concat())?;
    }
}

fn failed(why: &[String]) -> Failure {
    Failure::new(exit::ERROR, why.join("\n"))
}

/// Redraws the screen with the tables and the reasons why endpoints are left out.
fn draw(view: &View, answer: Option<&TopResponse>, left_out: &[String]) -> Result<(), Failure> {
    let (lines, width) = tcgetwinsize(stdout()).map_or((0, 0), |size| (size.ws_row, size.ws_col));
    // One line stays free for the cursor, and so does one column. An unknown size of 0 becomes no limit.
    let [lines, width] = [lines, width].map(|size| usize::from(size).wrapping_sub(1));
    let mut text = answer.map_or_else(String::new, |answer| {
        view.text_within(answer, lines.saturating_sub(left_out.len()), width)
    });
    left_out.iter().for_each(|why| text = format!("{text}{why}\n"));
    let text: Vec<&str> = text.lines().take(lines).collect();
    // The escape codes turn off line wrapping, so that the terminal truncates long lines, and erase
    // the rest of each overwritten line.
    let text = text.join("\x1b[K\n");
    print(format!("\x1b[?7l\x1b[H{text}\x1b[K\n\x1b[J\x1b[?7h").as_bytes())
}

fn view(matches: &Matches) -> Result<View, Failure> {
    if !matches.args.is_empty() {
        return Err(bad_args("top command takes no arguments"));
    }
    let bad = |name: &str| {
        bad_feature(format!("bad value {} of --{name}", matches.text(name)))
            .because(format!("the choices are {}", matches.flag(name).values.join(", ")))
    };
    let view = View {
        by: By::named(matches.text("by")).ok_or_else(|| bad("by"))?,
        sort: Column::named(matches.text("sort")).ok_or_else(|| bad("sort"))?,
        members: Vec::new(),
        filter: matches.text("filter").to_owned(),
        limit: usize::try_from(matches.unsigned("limit")).unwrap_or(usize::MAX),
    };
    if view.by == By::Prefix && view.sort.is_held() {
        let sort = matches.text("sort");
        return Err(bad_args(format!("{sort} are counted by user and by address, not by prefix")));
    }
    Ok(view)
}
