//! Receives the leader's snapshot: the database is written to a new file, read and checked, and then passed to the
//! node, all on background threads. Not here: the transfer (`etch_peer`), and how it replaces this member's database
//! (`etch_node`).

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;
use std::{fs, io, process};

use bytes::Bytes;
use etch_api::pb::raftpb::Message;
use etch_disk::backend;
use etch_disk::fs::{Disk, File, Open};
use etch_disk::snap::Snapshotter;
use etch_peer::{InstallError, SnapshotBody};
use etch_state::{Incoming, StateConfig};
use tokio::sync::{mpsc, oneshot};

use super::low_priority;
use super::piecewise::Piecewise;
use crate::background::BackgroundPool;
use crate::inbox::{Command, Inbox};
use crate::metrics::Metrics;
use crate::thread_group::ThreadGroup;

/// Pieces that have come and wait for the disk, so that receiving goes on during a write-back. Each is one read of the
/// connection at the most.
const AHEAD: usize = 16;

/// Takes in snapshots.
pub struct Receiver {
    /// Where a member's snapshots are.
    pub snap_dir: PathBuf,
    /// Where a database that has come whole is read.
    pub pool: BackgroundPool,
    /// Starts the threads that write it.
    pub threads: ThreadGroup,
    /// What becomes of those that have come whole.
    pub taker: Arc<Taker>,
}

/// Hands snapshots to the node.
pub struct Taker {
    /// The files.
    pub disk: Arc<dyn Disk>,
    /// Their names.
    pub snapshots: Snapshotter,
    /// What databases are opened with.
    pub backend: backend::Options,
    /// What the state is told.
    pub state: StateConfig,
    /// To the node.
    pub inbox: Arc<Inbox>,
    /// Told how long it takes.
    pub metrics: Arc<Metrics>,
    /// The index of the last snapshot that the node took. Its file keeps its name until it takes the place of ours, so
    /// another one of that name must neither replace nor remove it. Locked from a file's name to the node's answer.
    pub taken: Mutex<u64>,
}

/// A file that is removed again unless it got its name.
struct Unfinished {
    path: PathBuf,
    file: Arc<dyn File>,
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        // What cannot be removed now is removed at the next start.
        let _ = fs::remove_file(&self.path);
    }
}

impl Receiver {
    /// Stores and checks the database, and hands both to raft.
    pub async fn receive(
        &self,
        message: Message,
        body: &mut SnapshotBody,
    ) -> Result<(), InstallError> {
        let began = Instant::now();
        let file = self.store(body).await.map_err(save)?;
        let taker = Arc::clone(&self.taker);
        let take = move || {
            low_priority::lower();
            taker.take(file, message, began)
        };
        // One job, which ends even if the sender goes away meanwhile, and this future with it.
        self.pool.run(take).await.map_err(save)?
    }

    async fn store(&self, body: &mut SnapshotBody) -> io::Result<Unfinished> {
        /// Tells two files apart that come in at the same time.
        static NUMBER: AtomicU64 = AtomicU64::new(0);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let path = self.snap_dir.join(format!("tmp.received.{}.{number}", process::id()));
        let disk = Arc::clone(&self.taker.disk);
        let (sender, pieces) = mpsc::channel(AHEAD);
        let (tell, written) = oneshot::channel();
        // If nobody waits for the file any more, it is removed on that thread: for a large one that takes long.
        low_priority::spawn(&self.threads, move || drop(tell.send(write(&*disk, path, pieces))))?;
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

/// Writes a new file until there are no more pieces, or one is an error.
fn write(
    disk: &dyn Disk,
    path: PathBuf,
    mut pieces: mpsc::Receiver<io::Result<Bytes>>,
) -> io::Result<Unfinished> {
    let unfinished = Unfinished { file: disk.open(&path, Open::Create)?, path };
    let mut writer = Piecewise::new(&*unfinished.file);
    while let Some(piece) = pieces.blocking_recv() {
        writer.append(&piece?)?;
    }
    Ok(unfinished)
}

fn save(error: io::Error) -> InstallError {
    InstallError::Save(error.to_string())
}

impl Taker {
    /// Gives the file its name, reads and checks it, and hands it to the node, whose answer decides what becomes of it.
    fn take(&self, file: Unfinished, message: Message, began: Instant) -> Result<(), InstallError> {
        let metadata = message.snapshot.as_ref().and_then(|s| s.metadata.as_ref());
        let index = metadata.map_or(0, |m| m.index());
        let path = self.snapshots.db_path(index);
        let mut taken = self.taken.lock().unwrap_or_else(PoisonError::into_inner);
        if index > 0 && index <= *taken {
            return Ok(());
        }
        self.name(file, &path).map_err(save)?;
        self.metrics.disk.snap_db_save.observe(began.elapsed());
        let incoming = Incoming::open(&self.disk, &path, self.backend.clone(), &self.state);
        let incoming = incoming.inspect_err(|_| drop(fs::remove_file(&path))).map_err(save)?;
        let _applying = self.metrics.server.snapshot_applying.hold();
        let (answer, answered) = oneshot::channel();
        self.inbox.push(Command::Install {
            message: Box::new(message),
            incoming: Box::new(incoming),
            answer,
        });
        match answered.blocking_recv() {
            Ok(Ok(true)) => {
                *taken = index;
                Ok(())
            }
            // This member has come further meanwhile.
            Ok(Ok(false)) => {
                let _ = fs::remove_file(&path);
                Ok(())
            }
            Ok(Err(refusal)) => {
                let _ = fs::remove_file(&path);
                Err(InstallError::Process(refusal.to_string()))
            }
            Err(_) => Err(InstallError::Process("etcdserver: server stopped".to_owned())),
        }
    }

    /// Makes the file durable and gives it its name.
    fn name(&self, file: Unfinished, path: &Path) -> io::Result<()> {
        let began = Instant::now();
        file.file.sync()?;
        self.metrics.disk.snap_db_fsync.observe(began.elapsed());
        fs::rename(&file.path, path)?;
        self.disk.sync_dir(path.parent().unwrap_or(Path::new(".")))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;
    use std::time::Duration;

    use etch_api::pb::raftpb::{ConfState, Snapshot};
    use etch_disk::backend::Bolt;
    use etch_disk::fs::RealDisk;
    use etch_peer::PlainBody;
    use etch_state::lease::LessorConfig;
    use http_body_util::{BodyExt, Full, Limited};
    use rustix::process::{Pid, getpriority_process};

    use super::*;
    use crate::clock::Clock;
    use crate::peers::low_priority::NICE;
    use etch_config::Config;

    type Answer = oneshot::Sender<Result<bool, etch_node::Refusal>>;

    /// A body with a database in it.
    fn body(database: &[u8]) -> SnapshotBody {
        let whole = Full::new(Bytes::copy_from_slice(database)).map_err(etch_peer::BoxError::from);
        SnapshotBody::new(Box::pin(whole) as PlainBody, Duration::from_secs(60))
    }

    /// Receives until that is done, or until the node is asked, whatever comes first. The sender is gone then.
    fn receive(receiver: &Receiver, message: &Message, database: &[u8]) -> Result<(), Answer> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let mut body = body(database);
        runtime.block_on(async {
            let mut receiving = Box::pin(receiver.receive(message.clone(), &mut body));
            let (mut commands, clock) = (Vec::new(), Clock::start());
            loop {
                let next = tokio::time::timeout(Duration::from_millis(1), &mut receiving).await;
                if let Ok(done) = next {
                    done.unwrap();
                    return Ok(());
                }
                receiver.taker.inbox.take(&mut commands, clock);
                if let Some(Command::Install { answer, .. }) = commands.pop() {
                    return Err(answer);
                }
            }
        })
    }

    /// A receiver in a new directory, whose pool has the same name.
    fn receiver(name: &'static str) -> Receiver {
        let dir = std::env::temp_dir().join(format!("etch-receive-{name}-{}", process::id()));
        fs::create_dir_all(&dir).unwrap();
        let disk: Arc<dyn Disk> = Arc::new(RealDisk::new());
        let state = StateConfig {
            quota_bytes: 0,
            leases: LessorConfig::default(),
            persist_checkpoints: false,
            max_learners: 1,
        };
        Receiver {
            snap_dir: dir.clone(),
            pool: BackgroundPool::new(name, &ThreadGroup::default()),
            threads: ThreadGroup::default(),
            taker: Arc::new(Taker {
                disk: Arc::clone(&disk),
                snapshots: Snapshotter::new(disk, &dir),
                backend: backend::Options::default(),
                state,
                inbox: Arc::default(),
                metrics: Arc::new(Metrics::new(&Config::default())),
                taken: Mutex::default(),
            }),
        }
    }

    /// A snapshot at index 7, and its database.
    fn snapshot(receiver: &Receiver) -> (Message, Vec<u8>) {
        let (disk, sent) = (Arc::clone(&receiver.taker.disk), receiver.snap_dir.join("sent"));
        drop(Bolt::open(disk, &sent, backend::Options::default()).unwrap());
        let snapshot = Some(Snapshot::of(7, 1, ConfState::default(), Bytes::new()));
        (Message { snapshot, ..Message::default() }, fs::read(&sent).unwrap())
    }

    #[tokio::test]
    async fn a_body_that_breaks_is_an_error_and_leaves_no_file() {
        let receiver = receiver("broken");
        let broken = Limited::new(Full::new(Bytes::from_static(b"too long")), 1);
        let mut body = SnapshotBody::new(Box::pin(broken) as PlainBody, Duration::from_secs(60));
        let error = receiver.store(&mut body).await.err().expect("it is not whole");
        assert_eq!(error.to_string(), "length limit exceeded");
        fs::remove_dir(&receiver.snap_dir).expect("it is empty");
    }

    #[test]
    fn a_database_is_loaded_with_a_lower_priority() {
        let (receiver, ours) = (receiver("low"), getpriority_process(None).unwrap());
        let (message, database) = snapshot(&receiver);
        let answer = receive(&receiver, &message, &database).expect_err("the node is asked");
        let mut tasks = fs::read_dir("/proc/self/task").unwrap().map(|task| task.unwrap().path());
        let loads = |task: &PathBuf| fs::read(task.join("comm")).is_ok_and(|name| name == b"low\n");
        let task = tasks.find(loads).expect("it waits for the answer");
        let id = task.file_name().unwrap().to_string_lossy().parse().unwrap();
        assert_eq!(getpriority_process(Pid::from_raw(id)).unwrap(), (ours + NICE).min(19));
        assert_eq!(getpriority_process(None).unwrap(), ours);
        drop(answer);
        fs::remove_dir_all(&receiver.snap_dir).unwrap();
    }

    /// The node may have the file by then: another one of its name must not replace it.
    #[test]
    fn a_sender_that_goes_away_leaves_the_file_to_the_node() {
        let receiver = receiver("gone");
        let (message, database) = snapshot(&receiver);
        let answer = receive(&receiver, &message, &database).expect_err("the node is asked");
        answer.send(Ok(true)).expect("somebody waits for it");
        assert!(receive(&receiver, &message, &database).is_ok(), "the node has it already");
        let left = fs::metadata(receiver.taker.snapshots.db_path(7)).expect("it is the node's");
        assert_eq!(left.permissions().mode() & 0o777, 0o600, "for nobody else to read");
        fs::remove_dir_all(&receiver.snap_dir).unwrap();
    }
}
