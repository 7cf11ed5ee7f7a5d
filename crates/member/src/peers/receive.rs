//! Receives the leader's snapshot on background threads: one writes the database to a file, and
//! another takes it to the node.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use bytes::Bytes;
use etch_api::pb::raftpb::Message;
use etch_disk::fs::Disk;
use etch_raft_node::driver::{Download, InstallStep, Installer};
use etch_raft_transport::{InstallError, SnapshotBody};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use super::snapshot_threads;
use crate::background::BackgroundPool;
use crate::inbox::{Command, Inbox, answer_channel};
use crate::metrics::Metrics;
use crate::thread_group::ThreadGroup;

/// Received pieces that may wait for the disk, so that receiving goes on during a write-back. Each is at most one read
/// from the connection.
const QUEUED_PIECES_MAX: usize = 16;

/// Receives snapshots.
pub struct Receiver {
    /// The file system to which downloads are written. It should write them back piece by piece.
    pub disk: Arc<dyn Disk>,
    /// The directory of snapshots.
    pub snap_dir: PathBuf,
    /// The number of downloads so far.
    pub downloads: AtomicU64,
    /// Starts the threads that write a download.
    pub threads: ThreadGroup,
    /// Runs the installer.
    pub pool: BackgroundPool,
    /// Installs received snapshots. The lock is held from the first step of installing a downloaded snapshot
    /// until the node has answered.
    pub installer: Arc<Mutex<Installer>>,
    /// The node's command queue.
    pub inbox: Arc<Inbox>,
    /// The metrics.
    pub metrics: Arc<Metrics>,
}

impl Receiver {
    /// Stores and checks the database, and passes it to the node with its message.
    pub async fn receive(
        &self,
        message: Message,
        body: &mut SnapshotBody,
    ) -> Result<(), InstallError> {
        let began = Instant::now();
        let download = self.download(&message, body).await.map_err(save)?;
        let installer = Arc::clone(&self.installer);
        let inbox = Arc::clone(&self.inbox);
        let metrics = Arc::clone(&self.metrics);
        // One job, so that it runs to its end even if the sender disconnects and this future is dropped.
        let job = move || {
            let mut installer = installer.lock();
            install(&mut installer, download, message, began, &inbox, &metrics)
        };
        self.pool.run(job).await.map_err(save)?
    }

    async fn download(&self, message: &Message, body: &mut SnapshotBody) -> io::Result<Download> {
        let number = self.downloads.fetch_add(1, Ordering::Relaxed);
        let disk = Arc::clone(&self.disk);
        let dir = self.snap_dir.clone();
        let message = message.clone();
        let (sender, pieces) = mpsc::channel(QUEUED_PIECES_MAX);
        let (result, written) = oneshot::channel();
        // If this future is dropped, the writer thread deletes the file, which takes long for a
        // large one.
        snapshot_threads::spawn(&self.threads, move || {
            let download = Download::create(disk, &dir, number, &message);
            drop(result.send(download.and_then(|download| write(download, pieces))));
        })?;
        while let Some(piece) = body.next().await.transpose() {
            let is_broken = piece.is_err();
            if sender.send(piece).await.is_err() || is_broken {
                break;
            }
        }
        drop(sender);
        written.await.map_err(io::Error::other)?
    }
}

/// Fills the file until there are no more pieces, or one is an error.
fn write(
    download: Download,
    mut pieces: mpsc::Receiver<io::Result<Bytes>>,
) -> io::Result<Download> {
    let mut offset = 0;
    while let Some(piece) = pieces.blocking_recv() {
        let piece = piece?;
        download.file().write_at(&piece, offset)?;
        offset += piece.len() as u64;
    }
    Ok(download)
}

/// Runs the installer's steps, and waits for the node's answer. `began` is the start of the transfer.
fn install(
    installer: &mut Installer,
    mut download: Download,
    message: Message,
    began: Instant,
    inbox: &Inbox,
    metrics: &Metrics,
) -> Result<(), InstallError> {
    let incoming = loop {
        let step_began = Instant::now();
        match installer.step(&mut download).map_err(save)? {
            InstallStep::Duplicate => return Ok(()),
            InstallStep::Synced => metrics.disk.snap_db_fsync.observe(step_began.elapsed()),
            InstallStep::Named => metrics.disk.snap_db_save.observe(began.elapsed()),
            InstallStep::Opened(incoming) => break incoming,
        }
    };
    let _applying = metrics.server.snapshot_applying.hold();
    let (answer, answered) = answer_channel();
    inbox.push(Command::Install(Box::new(message), incoming, answer));
    let stopped = |_| InstallError::Process("etcdserver: server stopped".to_owned());
    let taken = answered.blocking_recv().map_err(stopped)?;
    installer.finish(download, &taken);
    taken.map(drop).map_err(|refusal| InstallError::Process(refusal.to_string()))
}

fn save(error: io::Error) -> InstallError {
    InstallError::Save(error.to_string())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;
    use std::time::Duration;

    use etch_api::pb::raftpb::{ConfState, Snapshot};
    use etch_disk::backend::{Bolt, Options};
    use etch_disk::fs::RealDisk;
    use etch_disk::snap::Snapshotter;
    use etch_raft_transport::PlainBody;
    use etch_state::StateConfig;
    use http_body_util::{BodyExt, Full, Limited};

    use super::*;
    use crate::clock::Clock;
    use etch_config::Config;

    type Callback = etch_raft_node::driver::Callback<Result<bool, etch_raft_node::Refusal>>;

    /// A body with a database in it.
    fn body(database: &[u8]) -> SnapshotBody {
        let whole = Full::new(Bytes::copy_from_slice(database))
            .map_err(etch_raft_transport::BoxError::from);
        SnapshotBody::new(Box::pin(whole) as PlainBody, Duration::from_secs(60))
    }

    /// Receives a snapshot until it is done or the node gets an `Install` command, whose callback
    /// is returned as `Err`. The transfer is then dropped, as if the sender had disconnected.
    fn receive(receiver: &Receiver, message: &Message, database: &[u8]) -> Result<(), Callback> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let mut body = body(database);
        runtime.block_on(async {
            let mut receiving = Box::pin(receiver.receive(message.clone(), &mut body));
            let mut commands = Vec::new();
            let clock = Clock::start();
            loop {
                let next = tokio::time::timeout(Duration::from_millis(1), &mut receiving).await;
                if let Ok(done) = next {
                    done.unwrap();
                    return Ok(());
                }
                receiver.inbox.take(&mut commands, clock);
                if let Some(Command::Install(.., answer)) = commands.pop() {
                    return Err(answer);
                }
            }
        })
    }

    /// A receiver in a directory.
    fn receiver(dir: &tempfile::TempDir) -> Receiver {
        let dir = dir.path();
        let disk: Arc<dyn Disk> = Arc::new(RealDisk::new());
        let state = StateConfig::default();
        let origin = etch_raft_node::comparison::Origin::open(Arc::clone(&disk), dir).unwrap();
        let snapshots = Snapshotter::new(Arc::clone(&disk), dir);
        Receiver {
            snap_dir: dir.to_owned(),
            pool: BackgroundPool::new("test", &ThreadGroup::default()),
            threads: ThreadGroup::default(),
            installer: Arc::new(Mutex::new(Installer::new(
                snapshots,
                Options::default(),
                state,
                origin,
            ))),
            disk,
            downloads: AtomicU64::new(0),
            inbox: Arc::default(),
            metrics: Arc::new(Metrics::new(&Config::default())),
        }
    }

    /// A snapshot at index 7, and its database.
    fn snapshot(receiver: &Receiver) -> (Message, Vec<u8>) {
        let disk = Arc::clone(&receiver.disk);
        let sent = receiver.snap_dir.join("sent");
        drop(Bolt::open(disk, &sent, Options::default()).unwrap());
        let snapshot = Some(Snapshot::of(7, 1, ConfState::default(), Bytes::new()));
        (Message { snapshot, ..Message::default() }, fs::read(&sent).unwrap())
    }

    #[tokio::test]
    async fn a_body_that_breaks_is_an_error_and_leaves_no_file() {
        let dir = tempfile::tempdir().unwrap();
        let receiver = receiver(&dir);
        let broken = Limited::new(Full::new(Bytes::from_static(b"too long")), 1);
        let mut body = SnapshotBody::new(Box::pin(broken) as PlainBody, Duration::from_secs(60));
        let error =
            receiver.download(&Message::default(), &mut body).await.err().expect("it is not whole");
        assert_eq!(error.to_string(), "length limit exceeded");
        fs::remove_dir(&receiver.snap_dir).expect("it is empty");
    }

    /// When the sender disconnects, the node may already own the file. A second download with the
    /// same name must not replace the file.
    #[test]
    fn a_sender_that_goes_away_leaves_the_file_to_the_node() {
        let dir = tempfile::tempdir().unwrap();
        let receiver = receiver(&dir);
        let (message, database) = snapshot(&receiver);
        let answer = receive(&receiver, &message, &database).expect_err("the node is asked");
        answer(Ok(true));
        assert!(receive(&receiver, &message, &database).is_ok(), "the node has it already");
        let left = fs::metadata(receiver.snap_dir.join("0000000000000007.snap.db"))
            .expect("it is the node's");
        assert_eq!(left.permissions().mode() & 0o777, 0o600, "only its owner may read it");
    }
}
