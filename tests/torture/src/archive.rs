//! The continuous backup of a run: its flags, and a restore at the end, which the checkers compare with the log. Not
//! here: faults of the store itself, which the simulator has.

use std::time::Duration;

use anyhow::anyhow;
use etch_sim::history::Observation;
use tokio::time::{Instant, sleep};

use crate::bench::{Environment, RunDirs};
use crate::world::World;

/// The time for the last write to reach the archive, which includes that for another member to take over the upload.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(45);
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// The id under which the checkers see the restored database.
const RESTORED: u64 = 1;

fn location(dirs: &RunDirs) -> [String; 2] {
    let url = format!("--archive-url=file://{}/archive", dirs.dir.display());
    [url, "--archive-unencrypted".into()]
}

/// Creates the archive directory, and returns a member's archive flags. The intervals are short, so
/// that faults hit log uploads and base snapshots.
pub fn prepare(dirs: &RunDirs) -> anyhow::Result<Vec<String>> {
    std::fs::create_dir_all(dirs.dir.join("archive")).map_err(|e| anyhow!("the archive: {e}"))?;
    let intervals = ["--archive-interval=100ms", "--archive-base-interval=2s"].map(String::from);
    Ok([location(dirs), intervals].concat())
}

/// Restores a revision as soon as the archive has it, and returns its hash. `archive verify --all`
/// must pass too.
pub async fn restore(
    bench: &Environment,
    dirs: &RunDirs,
    world: &World,
    revision: i64,
) -> anyhow::Result<Observation> {
    let [url, key] = location(dirs);
    let moment = format!("rev:{revision}");
    let file = format!("{}/restored.db", dirs.dir.display());
    let restore = ["archive", "restore", &moment, "--keep-revision", "--output", &file, &url, &key];
    let deadline = Instant::now() + UPLOAD_TIMEOUT;
    while let Err(why) = bench.tool(&restore).await {
        if Instant::now() > deadline {
            return Err(why);
        }
        sleep(POLL_INTERVAL).await;
    }
    bench.tool(&["archive", "verify", "--all", &url, &key]).await?;
    let printed = bench.tool(&["utl", "hashkv", &file]).await?;
    let numbers: Vec<i64> = printed.split(',').filter_map(|n| n.trim().parse().ok()).collect();
    match numbers[..] {
        [hash, at, compact_revision] if at == revision => Ok(Observation {
            member: RESTORED,
            at_ns: world.now_ns(),
            revision,
            compact_revision,
            hash: Some((revision, compact_revision, hash as u32)),
            keys: None,
        }),
        _ => {
            Err(anyhow!("the restore of {moment} has the hash, revision and compaction {printed}"))
        }
    }
}
