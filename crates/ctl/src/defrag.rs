//! `defrag`: defragments the databases of running members. `etch_utl` defragments the data
//! directory of a stopped server.

use std::io::IsTerminal as _;
use std::time::{Duration, Instant};

use etch_cli::progress::Progress;
use etch_cli::{Command, Failure, Matches};
use etch_client::Client;
use etch_gotext as go;

use crate::connect::Parts;
use crate::display::print;
use crate::fail::{self, not_connected, text};
use crate::targets::{Reached, Targets};
use crate::wait::Attempt;
use crate::{endpoint, exit, groups};

/// How often the database size is polled for the progress bar.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Returns the definition of the `defrag` command.
pub fn command() -> Command {
    let short = "Defragments the storage of the etcd members with given endpoints";
    Command::new("defrag", short, run)
        .group(groups::CLUSTER)
        .persistent(vec![endpoint::cluster_flag()])
}

/// Runs `defrag`. Members are defragmented one at a time, so that at most one member is slow.
pub fn run(matches: &Matches) -> Result<(), Failure> {
    let parts = Parts::new(matches)?;
    let targets = Targets::find(&parts).map_err(|attempt| attempt.failure)?;
    let (mut causes, mut reached) = (Vec::new(), Vec::new());
    for endpoint in &targets.endpoints {
        let client = parts.runtime.block_on(parts.client_of(endpoint)).map_err(not_connected)?;
        let client = client.with_timeout(parts.limit);
        let started = Instant::now();
        let outcome = parts.runtime.block_on(async {
            // etcd's response to a defragmentation does not name the member.
            if targets.has_members() {
                reached.push(Reached::new(endpoint, &client.status(endpoint).await?));
            }
            shown(&client, endpoint).await
        });
        let took = go::duration(started.elapsed());
        match outcome {
            Ok(_) => {
                let said = format!("Finished defragmenting etcd member[{endpoint}]. took {took}\n");
                print(said.as_bytes())?;
            }
            Err(error) => {
                let why = text(&error);
                eprintln!("Failed to defragment etcd member[{endpoint}]. took {took}. ({why})");
                causes.push(fail::at(endpoint, &error));
            }
        }
    }
    match causes.is_empty() {
        true => targets.check(&reached).map_err(Attempt::give_up),
        false => Err(Failure::silent(exit::ERROR).because(causes.join("; "))),
    }
}

/// Defragments one member. On a terminal, a progress bar shows how much the database file has
/// shrunk. A server that answers no requests while it defragments shows no progress.
async fn shown(
    client: &Client,
    endpoint: &str,
) -> etch_client::Result<etch_client::pb::DefragmentResponse> {
    let work = client.defragment(endpoint);
    if !std::io::stderr().is_terminal() {
        return work.await;
    }
    let size = async || client.status(endpoint).await.map(|s| (s.db_size, s.db_size_in_use));
    let Ok((before, in_use)) = size().await else { return work.await };
    let mut bar = Progress::new("defragmenting", u64::try_from(before - in_use).ok());
    bar.add(0);
    tokio::pin!(work);
    let mut smallest = before;
    loop {
        let look = async {
            tokio::time::sleep(POLL_INTERVAL).await;
            size().await
        };
        tokio::select! {
            ended = &mut work => return ended,
            looked = look => {
                let now = looked.map_or(smallest, |(now, _)| now.min(smallest));
                bar.add(u64::try_from(smallest - now).unwrap_or_default());
                smallest = now;
            }
        }
    }
}
