//! `etcdserverpb.Maintenance.Snapshot`: sends a consistent view of the database file, piece by
//! piece, then its SHA-256. A blocking thread reads and hashes the next pieces while the network
//! thread sends the previous ones. If the client reads so slowly that the database file grows by
//! more than the unsent rest, the rest is copied first. Without that copy, the download ends if the
//! growth is about to fill the disk.

use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use aws_lc_rs::digest;
use bytes::{Bytes, BytesMut};
use etch_api::decode::decode_streamed;
use etch_api::pb::etcdserverpb as pb;
use etch_disk::backend::{Bolt, DatabaseReader, Options};
use etch_disk::fs::RealDisk;
use etch_member::background::DropInBackground;
use etch_member::files::{has_room, has_room_to_grow};
use etch_os::{log_info, log_warn};
use etch_rpc::{Code, MessageStream, Status, StreamSender};
use etch_state::mvcc::salvage::{self, Losses};
use prost::Message as _;
use tokio::sync::mpsc;
use tokio::time::MissedTickBehavior;

use crate::calls::cold::run_blocking;
use crate::calls::metadata::Metadata;
use crate::calls::stream::StreamCall;
use crate::calls::{NetThreadState, internal};
use crate::process::state::random;

/// The number of snapshot bytes in one response message.
const BLOB_BYTES: usize = 32 << 10;
/// Messages read per job. A client that does not read holds the messages of two jobs.
const BLOBS_PER_JOB: usize = 8;
/// How often a download checks whether its rest should be copied.
const GROWTH_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The limit of concurrent temporary copies for slow downloads. Each takes up to the size of the
/// database.
const COPIES_MAX: usize = 2;

/// Handles the `Snapshot` RPC.
pub async fn snapshot(
    net: Rc<NetThreadState>,
    call: &StreamCall,
    mut messages: MessageStream,
    sender: StreamSender,
) -> Status {
    let began = Instant::now();
    let status = match send(&net, call, &mut messages, &sender).await {
        Ok(()) => Status::OK,
        Err(status) => status,
    };
    net.member.metrics.disk.backend_snapshot.observe(began.elapsed());
    status
}

/// The state of a snapshot download.
struct Reader {
    /// May hold the last handle of a large file: a temporary copy, or a database that was replaced.
    file: DropInBackground<DatabaseReader>,
    /// Held once the rest of a slow download is read from a temporary copy.
    copy: Option<CopyPermit>,
    /// Whether writing that copy has failed. It is not tried again.
    has_copy_failed: bool,
    /// The SHA-256 so far. On processors without SHA instructions, `aws-lc-rs` is twice as fast as `sha2`.
    sum: digest::Context,
    version: String,
}

impl Reader {
    /// Reads the next messages.
    fn read(&mut self) -> io::Result<Vec<Bytes>> {
        let mut pieces = Vec::with_capacity(BLOBS_PER_JOB);
        while self.file.remaining() > 0 && pieces.len() < BLOBS_PER_JOB {
            let mut blob = BytesMut::zeroed(BLOB_BYTES);
            let read = self.file.read(&mut blob)?;
            blob.truncate(read);
            self.sum.update(&blob);
            pieces.push(piece(self.file.remaining(), blob.freeze(), &self.version));
        }
        Ok(pieces)
    }

    /// The last message: the SHA-256 of the file.
    fn digest(self) -> Bytes {
        piece(0, Bytes::copy_from_slice(self.sum.finish().as_ref()), &self.version)
    }
}

async fn send(
    net: &Rc<NetThreadState>,
    call: &StreamCall,
    messages: &mut MessageStream,
    sender: &StreamSender,
) -> Result<(), Status> {
    let (_, len) = messages.single(decode_streamed::<pb::SnapshotRequest>).await?;
    call.received(len);
    let mut claim = call.claim();
    net.frontend().require_admin(&claim)?;
    // Commit first, so that the snapshot contains every acknowledged write.
    net.member.commit_everything().await?;
    let version =
        net.member.members().storage_version().map_or_else(String::new, |v| v.to_string());
    let file = if Metadata::of(&call.info).skips_damaged {
        let (file, losses) = salvaged(net).await?;
        // Report the skipped keys in `version`, the only text field of etcd's `SnapshotResponse`.
        sender.send(piece(file.size(), Bytes::new(), &format!("{version}\n{losses}"))).await?;
        file
    } else {
        net.shared.snapshots.copying.dropping(DatabaseReader::new(Arc::clone(&net.member.backend)))
    };
    let total = file.size();
    log_info!(net.member.log, "sending database snapshot to client", "total-bytes" => total);
    let sum = digest::Context::new(&digest::SHA256);
    let reader = Reader { file, copy: None, has_copy_failed: false, sum, version };
    sender.send_large();
    let (queue, mut queued) = mpsc::channel::<Vec<Bytes>>(1);
    let sending = async {
        while let Some(pieces) = queued.recv().await {
            // The download ends if its user is deleted or gets a new password.
            if claim.may_be_revoked(&net.member.auth) {
                claim = call.claim();
                net.frontend().require_admin(&claim)?;
            }
            for piece in pieces {
                let len = piece.len();
                sender.send(piece).await?;
                call.sent(1, len);
            }
        }
        Ok::<_, Status>(())
    };
    tokio::try_join!(read_all(net, reader, queue), sending)?;
    log_info!(net.member.log, "successfully sent database snapshot to client", "total-bytes" => total);
    Ok(())
}

/// Puts all messages into `queue`, and watches the file's growth while it waits for room there.
async fn read_all(
    net: &NetThreadState,
    mut reader: Reader,
    queue: mpsc::Sender<Vec<Bytes>>,
) -> Result<(), Status> {
    let mut polls = tokio::time::interval(GROWTH_POLL_INTERVAL);
    polls.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            biased;
            _ = polls.tick(), if reader.copy.is_none() => {
                if reader.file.should_copy() && !reader.has_copy_failed {
                    reader = copy_ahead(net, reader).await?;
                }
                if reader.file.growth() > 0 {
                    check_room_to_grow(net, reader.file.growth()).await?;
                }
            }
            slot = queue.reserve() => {
                let slot = slot.expect("the receiver outlives this future");
                if reader.file.remaining() == 0 {
                    slot.send(vec![reader.digest()]);
                    return Ok(());
                }
                let (pieces, back) = run_job(net, move || (reader.read(), reader)).await?;
                reader = back;
                slot.send(pieces.map_err(|e| internal(&e))?);
            }
        }
    }
}

/// Runs a short job that may wait for the disk. Unlike a background pool, the runtime reuses its
/// blocking threads, and a download has four jobs for each MiB.
async fn run_job<T: Send + 'static>(
    net: &NetThreadState,
    job: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Status> {
    let _permit = net.shared.snapshots.reading.acquire().await.expect("never closed");
    Ok(run_blocking(|_| job()).await?)
}

/// Copies the intact keys to an unnamed temporary database.
async fn salvaged(
    net: &NetThreadState,
) -> Result<(DropInBackground<DatabaseReader>, Losses), Status> {
    let shared = Arc::clone(&net.shared);
    let member = Arc::clone(&net.member);
    let copy = move || {
        if !has_room(&member.snap_dir, member.sizes().1) {
            return Err(io::Error::from(io::ErrorKind::StorageFull));
        }
        // Startup deletes files whose names begin with `tmp`, so a crash leaves no garbage.
        let path = member.snap_dir.join(format!("tmp.salvage.{:x}", random()));
        let copy =
            Bolt::open(Arc::new(RealDisk::without_flush().piecewise()), &path, Options::default())?;
        std::fs::remove_file(&path)?;
        let losses = salvage::from_store(&member.store, copy.as_ref())?;
        Ok((shared.snapshots.copying.dropping(DatabaseReader::new(copy)), losses))
    };
    net.shared.snapshots.copying.run(copy).await.flatten().map_err(|e| internal(&e))
}

fn piece(remaining_bytes: u64, blob: Bytes, version: &str) -> Bytes {
    let response =
        pb::SnapshotResponse { header: None, remaining_bytes, blob, version: version.to_owned() };
    response.encode_to_vec().into()
}

/// A permit for one of the [`COPIES_MAX`] concurrent copies.
struct CopyPermit(Arc<AtomicUsize>);

impl CopyPermit {
    fn take(count: &Arc<AtomicUsize>) -> Option<Self> {
        let free = |taken| (taken < COPIES_MAX).then_some(taken + 1);
        count.try_update(Ordering::AcqRel, Ordering::Acquire, free).ok()?;
        Some(Self(Arc::clone(count)))
    }
}

impl Drop for CopyPermit {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

/// Fails if the disk is nearly full. A stalled download would otherwise make the database file grow
/// until the member stops.
async fn check_room_to_grow(net: &NetThreadState, growth: u64) -> Result<(), Status> {
    let dir = net.member.snap_dir.clone();
    let check = run_job(net, move || has_room_to_grow(&dir, growth));
    if check.await? {
        return Ok(());
    }
    let why = "ending a snapshot download: the database file grows, and its disk is nearly full";
    log_warn!(net.member.log, why);
    Err(Status::new(Code::Unavailable, why))
}

/// Copies the unsent rest to an unnamed temporary file, so that the database's pages can be reused.
/// If there is no permit or no room, or the copy fails, the reader keeps its snapshot.
async fn copy_ahead(net: &NetThreadState, mut reader: Reader) -> Result<Reader, Status> {
    let snapshots = &net.shared.snapshots;
    let Some(permit) = CopyPermit::take(&snapshots.copies) else { return Ok(reader) };
    let (dir, remaining) = (net.member.snap_dir.clone(), reader.file.remaining());
    if !run_job(net, move || has_room(&dir, remaining)).await? {
        return Ok(reader);
    }
    log_info!(net.member.log, "copying ahead a snapshot that is read slowly", "remaining-bytes" => remaining);
    let dir = net.member.snap_dir.clone();
    // The job owns the permit, because the job continues if the client leaves.
    reader.copy = Some(permit);
    let copy = move || (reader.file.copy_rest(&RealDisk::new().piecewise(), &dir), reader);
    let (copied, mut reader) = snapshots.copying.run(copy).await.map_err(|e| internal(&e))?;
    if let Err(why) = copied {
        log_warn!(net.member.log, "cannot copy ahead a snapshot that is read slowly", "error" => why.to_string());
        (reader.copy, reader.has_copy_failed) = (None, true);
    }
    Ok(reader)
}
