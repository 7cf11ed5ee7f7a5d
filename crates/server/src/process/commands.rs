//! The operator's commands, which the peer port passes to the auto-join thread.

use std::path::PathBuf;

use etch_cluster::CommandError;
use tokio::sync::{OwnedMutexGuard, mpsc, oneshot};

/// A request of the operator.
pub enum Request {
    /// `cluster init`.
    Init(Init),
    /// `cluster recover`, with the confirmed code.
    Recover(String),
    /// Checks root's password against the data of a removed member.
    CheckRoot(Option<String>),
}

/// The refusal of `cluster recover` without a password.
pub const NEEDS_PASSWORD: &str = "authentication is on: give root's password with --user";

/// The options of `cluster init`.
pub struct Init {
    /// The data that the cluster starts with.
    pub data: InitialData,
    /// The description of `data` that a restored cluster records. See `InitQuery::source`.
    pub source: Option<String>,
    /// Root's password, if authentication is to be on.
    pub root_password: Option<String>,
    /// Whether the operator passed `--confirm-move`.
    #[cfg_attr(not(feature = "archive"), expect(dead_code))]
    pub is_move: bool,
}

/// The data of a new cluster.
pub enum InitialData {
    /// Start without data. Unless `is_confirmed` is set, the archive must be empty too.
    Empty {
        /// Whether the operator passed `--empty`.
        #[cfg_attr(not(feature = "archive"), expect(dead_code))]
        is_confirmed: bool,
    },
    /// Start from an uploaded snapshot.
    Snapshot(Upload),
    /// Start from a point in time in the archive, optionally on a given timeline. The data is first
    /// restored to the upload file.
    #[cfg(feature = "archive")]
    Archive(etch_archive::Moment, Option<u32>, Upload),
}

/// An uploaded file, which is removed on drop. The guard keeps other uploads from using its path.
pub struct Upload(pub OwnedMutexGuard<PathBuf>);

impl Drop for Upload {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&*self.0);
    }
}

/// The channel on which the result of a [`Request`] is sent.
pub type Reply = oneshot::Sender<Result<(), CommandError>>;

/// The queue of the operator's requests.
pub type Requests = mpsc::Receiver<(Request, Reply)>;
