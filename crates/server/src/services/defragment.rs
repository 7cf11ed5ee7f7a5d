//! `Defragment`: shrinks the database file, and erases the values that compactions have removed.
//!
//! As in etcd, the work is finished even if its caller has left. It first waits for a running compaction, which
//! drops its pauses meanwhile, and for the readers of the old pages.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use etch_api::{Error, Status};
use etch_member::defrag::{self, WAIT_POLL_INTERVAL};
use etch_os::{log_info, log_warn};
use etch_rpc::CallInfo;

use crate::calls::{NetThreadState, internal};

/// A call whose work still waits is answered at most this long before its deadline, so that the client gets the reason.
const REPLY_TIME: Duration = Duration::from_millis(500);

/// Handles the `Defragment` RPC.
pub async fn defragment(net: &Rc<NetThreadState>, info: &CallInfo) -> Result<Bytes, Status> {
    let work = tokio::task::spawn_local(serve(Rc::clone(net)));
    tokio::select! {
        biased;
        done = work => done.map_err(|_| Error::Stopped)?.map(|()| Bytes::new()),
        what = wait_at_deadline(net, info) => Err(internal(&std::io::Error::other(format!(
            "the defragmentation still waits for {what}, and continues in the background. \
             To see it finish, repeat the call with a longer timeout"
        )))),
    }
}

/// Completes if the running defragmentation waits while the call's deadline is near. Returns what it waits for.
async fn wait_at_deadline(net: &NetThreadState, info: &CallInfo) -> &'static str {
    let Some(deadline) = info.deadline() else { return std::future::pending().await };
    let left = deadline.saturating_duration_since(Instant::now());
    tokio::time::sleep(left - REPLY_TIME.min(left / 4)).await;
    let mut waits_for = net.shared.defragmentations.waits_for.subscribe();
    // The wait cannot fail, because `net` owns the channel's sender.
    let _ = waits_for.changed().await;
    *waits_for.borrow()
}

/// Serves one request. The requests that arrive during a defragmentation share the next one, so that the retries of a
/// client with a short timeout do not queue up work.
async fn serve(net: Rc<NetThreadState>) -> Result<(), Status> {
    let shared = &net.shared.defragmentations;
    let number = shared.requested.fetch_add(1, Ordering::SeqCst) + 1;
    let mut served = shared.served.lock().await;
    if *served >= number {
        return Ok(());
    }
    let last = shared.requested.load(Ordering::SeqCst);
    let log = &net.member.log;
    log_info!(log, "starting defragment");
    if let Err(status) = run(&net).await {
        log_warn!(log, "failed to defragment", "error" => &*status.message);
        return Err(status);
    }
    log_info!(log, "finished defragment");
    *served = last;
    Ok(())
}

async fn run(net: &NetThreadState) -> Result<(), Status> {
    let _not_serving = net.shared.health.defragment();
    commit_deletes(net).await?;
    let member = Arc::clone(&net.member);
    let waits_for = net.shared.defragmentations.waits_for.clone();
    let job = move || {
        let may_wait = || {
            waits_for.send_replace("a backup, a snapshot or another long read of the old pages");
            !member.lifecycle.progress().is_ending()
        };
        let began = Instant::now();
        let disk = &member.metrics.disk;
        disk.defrag_inflight.add(1);
        let done =
            defrag::defragment(&member.backend, &member.snap_dir, &member.disk_work, may_wait);
        disk.defrag_inflight.add(-1);
        disk.backend_defrag.observe(began.elapsed());
        done
    };
    net.shared.defragmentations.pool.run(job).await.flatten().map_err(|e| internal(&e))
}

/// Commits all pending deletes, including those of a running compaction, so that their pages are free.
async fn commit_deletes(net: &NetThreadState) -> Result<(), Status> {
    let member = &net.member;
    let compacted = member.store.compact_revision();
    loop {
        // The commit also wakes the node, which may be in a pause of the compaction.
        member.store.hurry_compaction();
        member.commit_everything().await?;
        if member.store.has_committed_compaction(compacted).map_err(|e| internal(&e))? {
            return Ok(());
        }
        if member.lifecycle.progress().is_ending() {
            return Err(Error::Stopped.into());
        }
        net.shared.defragmentations.waits_for.send_replace("a running compaction");
        tokio::time::sleep(WAIT_POLL_INTERVAL).await;
    }
}
