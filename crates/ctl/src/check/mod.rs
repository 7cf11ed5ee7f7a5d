//! `check`: load tests of a cluster. This module has the load generation and cleanup that
//! `check perf` and `check datascale` share.

mod datascale;
mod memory;
mod perf;
mod report;

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use etch_cli::{Command, Failure, Flag, Matches};
use etch_client::{Client, HasHeader as _};
use etch_gotext as go;
use tokio::sync::{Mutex, mpsc};

use crate::connect::Ctl;
use crate::display::print;
use crate::fail::failed;
use crate::line::invalid;
use crate::{bad_feature, groups};
use report::CallTiming;

/// How long compacting and defragmenting may take.
const MAINTENANCE_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the definition of the `check` command.
pub fn command() -> Command {
    let long = "commands for checking properties of the etcd cluster";
    let short = "commands for checking properties of the etcd cluster. Use `etcdctl check --help` to see subcommands";
    Command::parent("check <subcommand>", short, vec![perf::command(), datascale::command()])
        .long(long)
        .group(groups::UTILITY)
}

/// The flags that both checks have.
fn flags(load: &'static str, prefix: &str, prefix_help: &'static str) -> Vec<Flag> {
    vec![
        Flag::text("load", "s", load),
        Flag::text("prefix", prefix, prefix_help),
        Flag::switch("auto-compact", "Compact storage with last revision after test is finished."),
        Flag::switch("auto-defrag", "Defragment storage after test is finished."),
    ]
}

/// Parses `--load` into an index into the check's `LOADS` table.
fn load(matches: &Matches) -> Result<usize, Failure> {
    match matches.text("load") {
        "s" | "small" => Ok(0),
        "m" | "medium" => Ok(1),
        "l" | "large" => Ok(2),
        "xl" | "xLarge" => Ok(3),
        other => Err(bad_feature(format!("unknown load option {other}"))),
    }
}

/// Refuses a prefix that has keys.
async fn must_be_empty(ctl: &Ctl, prefix: &Bytes, quote: &str) -> Result<(), Failure> {
    let found = ctl.client.get(prefix).prefix().limit(1).await.map_err(failed)?;
    if found.kvs.is_empty() {
        return Ok(());
    }
    let quoted = go::quote(prefix);
    let plain = go::shell_word(&String::from_utf8_lossy(prefix));
    let delete = format!("{quote}etcdctl del --prefix {plain}{quote}");
    Err(invalid(format!("prefix {quoted} has keys. Delete with {delete} first")))
}

/// Returns a random key: `prefix` followed by `length` bytes, which are a random varint padded with
/// zeros.
fn key(prefix: &Bytes, length: usize) -> Bytes {
    let mut key = prefix.to_vec();
    // Go's signed varints use zigzag encoding, which doubles a non-negative number.
    prost::encoding::encode_varint(fastrand::u64(..1 << 63) << 1, &mut key);
    key.resize(prefix.len() + length, 0);
    key.into()
}

/// Writer tasks, each with its own connection, that put the keys from a shared queue.
struct Writers {
    /// The queue of keys to write. Dropping this sender stops the writers.
    keys: mpsc::Sender<Bytes>,
    /// Receives the latency or the error of each write.
    timed: mpsc::UnboundedReceiver<CallTiming>,
}

impl Writers {
    fn start(clients: Vec<Client>, value: Bytes) -> Self {
        let (keys, queue) = mpsc::channel(clients.len());
        let (tell, timed) = mpsc::unbounded_channel();
        let queue = Arc::new(Mutex::new(queue));
        for client in clients {
            let queue = Arc::clone(&queue);
            let tell = tell.clone();
            let value = value.clone();
            tokio::spawn(async move {
                loop {
                    let Some(key) = queue.lock().await.recv().await else { return };
                    let begun = Instant::now();
                    let result = client.put(key, value.clone()).await;
                    let result = result.map(|_| begun.elapsed());
                    if tell.send(result).is_err() {
                        return;
                    }
                }
            });
        }
        Self { keys, timed }
    }
}

/// Connects `count` more clients with the same configuration as `ctl`.
async fn clients(ctl: &Ctl, count: usize) -> Result<Vec<Client>, Failure> {
    let mut clients = Vec::with_capacity(count);
    for _ in 0..count {
        clients.push(ctl.another().await?);
    }
    Ok(clients)
}

/// Deletes all keys with `prefix`, and returns the revision of the deletion.
async fn delete(client: &Client, prefix: &Bytes) -> etch_client::Result<i64> {
    client
        .with_timeout(MAINTENANCE_TIMEOUT)
        .delete(prefix)
        .prefix()
        .await
        .map(|answer| answer.revision())
}

async fn compact(client: &Client, revision: i64) -> Result<(), Failure> {
    print(format!("Compacting with revision {revision}\n").as_bytes())?;
    client.with_timeout(MAINTENANCE_TIMEOUT).compact(revision).physical().await.map_err(failed)?;
    print(format!("Compacted with revision {revision}\n").as_bytes())
}

async fn defragment(client: &Client) -> Result<(), Failure> {
    for endpoint in client.endpoints() {
        let name = go::quote(&endpoint);
        print(format!("Defragmenting {name}\n").as_bytes())?;
        client.with_timeout(MAINTENANCE_TIMEOUT).defragment(&endpoint).await.map_err(failed)?;
        print(format!("Defragmented {name}\n").as_bytes())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_random_and_of_one_length() {
        let prefix = Bytes::from_static(b"/p/");
        let one = key(&prefix, 256);
        let other = key(&prefix, 256);
        assert_eq!((one.len(), other.len()), (259, 259));
        assert!(one.starts_with(b"/p/") && one != other);
    }
}
