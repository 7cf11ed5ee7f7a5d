//! The end of a run, after faults and clients have stopped: a last write, each member's keys and
//! hash, and a check of its database.

use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use etch_api::pb::etcdserverpb as pb;
use etch_sim::history::{Observation, Request, Response};
use etch_sim::rng::Rng;
use tokio::process::Command;

use crate::ask;
use crate::client::{Client, Link};
use crate::process::Server;
use crate::world::World;

/// A request timeout that is ample for a healthy server.
const LIMIT: Duration = Duration::from_secs(15);

/// Makes the last write of a run. Returns its revision, which all watchers must reach.
pub async fn last_write(world: &Arc<World>, rng: Rng) -> anyhow::Result<i64> {
    let mut client = Client::new(world, rng);
    for _ in 0..20 {
        let value = format!("v{}", world.unique());
        let put = Request::Put(ask::put("the-end", value, 0));
        if let Some(Response::Put(done)) = client.ask_within(put, LIMIT).await {
            return Ok(done.header.map_or(0, |h| h.revision));
        }
    }
    Err(anyhow!("a server that is well again takes no write"))
}

/// Reads the revision, keys and hash of the member on `host`.
pub async fn observe(world: &World, host: usize) -> anyhow::Result<Observation> {
    let failed = |what: &str, why: anyhow::Error| {
        anyhow!("a server that is well again answers no {what}: {why}")
    };
    let mut link = Link::connect(world, world.endpoint(host), LIMIT)
        .await
        .map_err(|e| failed("connection", e))?;
    let range = pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    let all: pb::RangeResponse = link
        .unary("/etcdserverpb.KV/Range", range, LIMIT)
        .await
        .map_err(|e| failed("range", e.into()))?;
    let header = all.header.unwrap_or_default();
    let at = pb::HashKvRequest { revision: header.revision };
    let hash: pb::HashKvResponse = link
        .unary("/etcdserverpb.Maintenance/HashKV", at, LIMIT)
        .await
        .map_err(|e| failed("HashKV", e.into()))?;
    Ok(Observation {
        member: header.member_id,
        at_ns: world.now_ns(),
        revision: header.revision,
        compact_revision: hash.compact_revision,
        hash: Some((header.revision, hash.compact_revision, hash.hash)),
        keys: Some(all.kvs),
    })
}

/// Runs `bbolt check` on the server's database if `BBOLT_BIN` is set, and returns any problem.
pub async fn check_file(server: &Server) -> Option<String> {
    let bbolt = PathBuf::from(std::env::var_os("BBOLT_BIN")?);
    let db = server.setup().data_dir.join("member/snap/db");
    let checked = Command::new(&bbolt).arg("check").arg(&db).stdin(Stdio::null()).output().await;
    match checked {
        Ok(output) if output.status.success() => None,
        Ok(output) => Some(format!(
            "bbolt check: {}{}",
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr)
        )),
        Err(e) => Some(format!("{}: {e}", bbolt.display())),
    }
}
