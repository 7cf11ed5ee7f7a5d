//! Mirrors a prefix: all its keys at one revision, then every later change.

mod prefix;

use bytes::Bytes;

pub use prefix::{PrefixStream, PrefixUpdate};

use crate::bytes::IntoBytes;
use crate::client::Client;
use crate::error::{Error, Result};
use crate::header::HasHeader;
use crate::kv::RangeStream;
use crate::watch::WatchStream;

/// Reads a prefix for mirroring. No change between [`Syncer::base`] and [`Syncer::updates`] is missed or repeated.
/// [`Client::follow_prefix`] also continues after errors.
///
/// ```
/// use etch_client::mirror::Syncer;
///
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
/// # let cluster = etch_server::Cluster::start(1)?; let client = cluster.client().await?;
/// # let copy = client.namespaced("copy/");
/// # client.put("config/color", "blue").await?;
/// let mut syncer = Syncer::new(&client, "config/");
/// let mut base = syncer.base().await?;
/// while let Some(piece) = base.next().await {
///     for kv in piece?.kvs {
///         copy.put(kv.key, kv.value).await?;
///     }
/// }
/// let mut updates = syncer.updates().await?;
/// # client.put("config/color", "green").await?;
/// while let Some(response) = updates.next().await {
///     println!("{} changes", response?.events.len());
///     # break;
/// }
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct Syncer {
    client: Client,
    prefix: Bytes,
    revision: i64,
}

impl Syncer {
    /// Creates a syncer for the keys under `prefix`. An empty prefix selects all keys.
    pub fn new(client: &Client, prefix: impl IntoBytes) -> Syncer {
        Syncer { client: client.clone(), prefix: prefix.into_bytes(), revision: 0 }
    }

    /// Starts at this revision, to resume an earlier copy.
    #[must_use]
    pub fn rev(mut self, revision: i64) -> Syncer {
        self.revision = revision;
        self
    }

    /// The revision that [`Syncer::base`] reads; zero before it is known.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Streams all keys under the prefix, as of a single revision.
    pub async fn base(&mut self) -> Result<RangeStream> {
        if self.revision == 0 {
            let now = self.client.get(&self.prefix).prefix().count_only().await?;
            self.revision = now.revision();
        }
        Ok(self.client.get(&self.prefix).prefix().rev(self.revision).stream())
    }

    /// Watches the prefix for all changes after [`Syncer::revision`].
    pub async fn updates(&self) -> Result<WatchStream> {
        if self.revision == 0 {
            return Err(Error::Invalid("read the base first, or say from which revision".into()));
        }
        self.client.watch(&self.prefix).prefix().rev(self.revision + 1).await
    }
}
