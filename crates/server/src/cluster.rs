//! A temporary cluster within another program.
//!
//! Members must know each other's ports before they start, and keep them across a restart.
//! `Cluster` binds a socket to port 0 for each and never listens on it. The kernel then gives that
//! port to no other socket that asks for any, and refuses connections while the member is down, as
//! it does for a process that has ended.

use std::path::Path;
use std::time::Duration;
use std::{fmt, io};

use etch_client::Client;
use etch_member::lifecycle::{End, Fatal};
use etch_os::tcp::ReservedPort;
use tempfile::TempDir;

use crate::run::Deployment;
use crate::server::{self, Server, StartError};

/// The timeout of the first election. It takes less than a second on an idle machine.
const READY_TIMEOUT: Duration = Duration::from_secs(60);

/// A new cluster on free loopback ports, with its data in a temporary directory.
///
/// Members are numbered from 0, and named `m0`, `m1` and so on. Dropping the cluster ends them and removes the directory.
pub struct Cluster {
    members: Vec<Slot>,
    client_urls: Vec<String>,
    /// Keeps the ports reserved while a member is stopped.
    _ports: Vec<ReservedPort>,
    /// Declared last, so that the directory is removed after the members have stopped.
    dir: TempDir,
}

struct Slot {
    flags: Vec<String>,
    server: Option<Server>,
}

impl Cluster {
    /// Starts `size` members, and blocks until all serve clients. They log errors only, to standard error.
    ///
    /// # Errors
    /// Fails if a member cannot start or become ready. No threads or files are left behind.
    pub fn start(size: usize) -> Result<Self, StartError> {
        Self::with_flags(size, [""; 0])
    }

    /// Like [`Cluster::start`], but passes additional `etch` flags to each member, such as
    /// `--log-level=info`.
    ///
    /// # Errors
    /// As for [`Cluster::start`], or a flag is wrong.
    pub fn with_flags(
        size: usize,
        flags: impl IntoIterator<Item = impl Into<String>>,
    ) -> Result<Self, StartError> {
        if size == 0 {
            return Err(StartError::Flags("a cluster needs at least one member".into()));
        }
        let flags: Vec<String> = flags.into_iter().map(Into::into).collect();
        let mut cluster = Self::plan(size, &flags)
            .map_err(|e| StartError::Failed(format!("no port or temporary directory: {e}")))?;
        (0..size).try_for_each(|number| cluster.start_member(number))?;
        let mut servers = cluster.members.iter().filter_map(|slot| slot.server.as_ref());
        servers.try_for_each(|server| server.wait_ready(READY_TIMEOUT))?;
        Ok(cluster)
    }

    fn plan(size: usize, more: &[String]) -> io::Result<Self> {
        let dir = tempfile::Builder::new().prefix("etch-").tempdir()?;
        let ports = (0..2 * size).map(|_| ReservedPort::new()).collect::<io::Result<Vec<_>>>()?;
        let mut client_urls = ports.iter().map(ReservedPort::url).collect::<Vec<_>>();
        let peer_urls = client_urls.split_off(size);
        let all: Vec<_> =
            peer_urls.iter().enumerate().map(|(n, url)| format!("m{n}={url}")).collect();
        let slot = |n: usize| {
            let own = [
                format!("--name=m{n}"),
                format!("--data-dir={}/m{n}", dir.path().display()),
                format!("--listen-client-urls={}", client_urls[n]),
                format!("--advertise-client-urls={}", client_urls[n]),
                format!("--listen-peer-urls={}", peer_urls[n]),
                format!("--initial-advertise-peer-urls={}", peer_urls[n]),
                format!("--initial-cluster={}", all.join(",")),
                // The directory name is random, so this token gives unique cluster and member IDs.
                format!("--initial-cluster-token={}", dir.path().display()),
                "--log-level=error".to_owned(),
            ];
            Slot { flags: [&own, more].concat(), server: None }
        };
        Ok(Self { members: (0..size).map(slot).collect(), client_urls, _ports: ports, dir })
    }

    /// The client URL of each member, running or not.
    pub fn client_urls(&self) -> &[String] {
        &self.client_urls
    }

    /// A client of all members.
    ///
    /// # Errors
    /// Those of [`Client::connect`].
    pub async fn client(&self) -> Result<Client, etch_client::Error> {
        server::connect(&self.client_urls).await
    }

    /// The temporary directory. It has a data directory for each member, under the member's name.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Returns member `number`, or `None` if it does not exist or was stopped by
    /// [`Cluster::stop_member`].
    pub fn member(&self, number: usize) -> Option<&Server> {
        self.members.get(number)?.server.as_ref()
    }

    /// Stops a member as [`Server::stop`] does, if it runs. Its data and its ports are kept.
    ///
    /// # Errors
    /// Returns the member's fatal error, if it has failed.
    ///
    /// # Panics
    /// Panics if `number` is out of range.
    pub fn stop_member(&mut self, number: usize) -> Result<End, Fatal> {
        self.members[number].server.take().map_or(Ok(End::Stopped), Server::stop)
    }

    /// Starts a member again with its data and its ports, without waiting for a quorum. A member
    /// that is still running is first halted, as in a crash.
    ///
    /// # Errors
    /// Those of [`Server::start`].
    ///
    /// # Panics
    /// Panics if `number` is out of range.
    pub fn start_member(&mut self, number: usize) -> Result<(), StartError> {
        let slot = &mut self.members[number];
        slot.server = None;
        slot.server = Some(Server::builder(&slot.flags).start_as(Deployment::Temporary)?);
        Ok(())
    }
}

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { client_urls, dir, .. } = self;
        f.debug_struct("Cluster")
            .field("client_urls", client_urls)
            .field("dir", dir)
            .finish_non_exhaustive()
    }
}
