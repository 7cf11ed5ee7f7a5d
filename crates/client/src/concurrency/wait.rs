//! Waits for a key's turn in a wait queue. The queue consists of the keys under a prefix, ordered
//! by create revision.

use bytes::Bytes;

use super::Session;
use crate::client::Client;
use crate::error::{Error, Result};
use crate::header::HasHeader;
use crate::kv::SortTarget;
use crate::{EtcdError, EventType, pb};

/// Waits until `key`, which has the create revision `created`, has no older key under `prefix`. Returns
/// the header of the response that confirms this. Fails if the key is deleted or the session is lost.
///
/// Each waiter watches only its predecessor in the queue, so an unlock wakes only one waiter.
pub(crate) async fn wait_for_turn(
    session: &Session,
    prefix: &Bytes,
    key: &Bytes,
    created: i64,
) -> Result<pb::ResponseHeader> {
    let client = &session.client().seeking_leader();
    let waiting = async {
        loop {
            let older = client.get(prefix).last(SortTarget::Create).max_create_rev(created - 1);
            let read = older.await?;
            // The key may have been deleted during the wait.
            let Some(before) = read.kvs.first() else { return client.get(key).await };
            match wait_for_delete(client, &before.key, read.revision() + 1).await {
                Err(error) if error.is(EtcdError::Compacted) => {}
                other => other?,
            }
        }
    };
    let mine = session.unless_lost(waiting).await?;
    match mine.kvs.first() {
        Some(kv) if kv.create_revision == created => Ok(mine.header.unwrap_or_default()),
        _ => Err(Error::LeaseLost(session.lease())),
    }
}

/// Waits until the key is deleted, at this revision or later.
async fn wait_for_delete(client: &Client, key: &Bytes, from: i64) -> Result<()> {
    let mut watch = client.watch(key).rev(from).no_put().await?;
    while let Some(response) = watch.next().await {
        if response?.events.iter().any(|event| event.r#type() == EventType::Delete) {
            return Ok(());
        }
    }
    Err(Error::Closed)
}
