//! Follows keys through compactions and lost connections, for `get --wait` and `watch --initial`.

use std::time::Duration;

use etch_cli::Failure;
use etch_client::mirror::PrefixUpdate;
use etch_client::{
    BoxStream, Client, Code, Error, EtcdError, EventType, GetResponse, KeyRange, pb,
};
use futures_util::StreamExt as _;

use crate::exit;
use crate::fail::{failed, text};

/// The pause before a read is repeated.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The keys of a range, and then their changes.
pub struct Follower(BoxStream<Result<(i64, PrefixUpdate), Error>>);

impl Follower {
    /// Creates a follower. It sends nothing before the first call of [`Self::next`].
    pub fn new(client: &Client, range: &KeyRange) -> Self {
        Self(client.follow_range(range))
    }

    /// Returns the next update, and the revision up to which the caller then knows all changes.
    pub async fn next(&mut self) -> Result<(i64, PrefixUpdate), Failure> {
        loop {
            match self.0.next().await {
                Some(Ok(update)) => return Ok(update),
                Some(Err(error)) => retry_after(error)?,
                None => return Err(Failure::new(exit::INTERRUPTED, "the watch has ended")),
            }
        }
    }
}

/// Prints a warning for an error that may pass by itself, and fails for any other error.
fn retry_after(error: Error) -> Result<(), Failure> {
    let may_pass = error.unreachable().is_some()
        || error.is(EtcdError::Compacted)
        || matches!(error, Error::Unknown(_) | Error::Deadline { .. })
        || matches!(
            error.code(),
            Code::Unavailable | Code::Internal | Code::DeadlineExceeded | Code::ResourceExhausted
        );
    if !may_pass {
        return Err(failed(error));
    }
    eprintln!("Warning: {}; trying again", text(&error));
    Ok(())
}

/// Repeats `request` after each change of its range, until the response has a key.
pub async fn wait_for(client: &Client, request: pb::RangeRequest) -> Result<GetResponse, Failure> {
    let range = KeyRange::new(request.key.clone(), request.range_end.clone());
    let mut follower = Follower::new(client, &range);
    let client = client.with_require_leader();
    // The revision of a reported put. The key is read there first, because it may be gone again.
    let mut put_at = 0;
    loop {
        let revision = std::mem::take(&mut put_at);
        let read = pb::RangeRequest { revision, ..request.clone() };
        match client.kv().range(client.options().clone(), read).await {
            Ok(response) if !response.kvs.is_empty() => return Ok(response),
            _ if revision != 0 => {}
            Ok(_) => {
                if let (_, PrefixUpdate::Changes(events)) = follower.next().await? {
                    let put = events.iter().find(|event| event.r#type() == EventType::Put);
                    put_at =
                        put.and_then(|event| event.kv.as_ref()).map_or(0, |kv| kv.mod_revision);
                }
            }
            Err(error) => {
                retry_after(error)?;
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
    }
}
