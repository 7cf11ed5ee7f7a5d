//! Waits for a key's turn in a wait queue. The queue consists of the keys under a prefix, ordered
//! by create revision.

use bytes::Bytes;

use super::Session;
use crate::client::Client;
use crate::error::{Error, Result};
use crate::header::HasHeader;
use crate::kv::SortTarget;
use crate::{EtcdError, EventType};

/// Waits until no key under `prefix` has a create revision of `created` or lower. Each waiter
/// watches only its predecessor in the queue, so an unlock wakes only one waiter.
pub(crate) async fn wait_for_older(session: &Session, prefix: &Bytes, created: i64) -> Result<()> {
    let client = session.client();
    let waiting = async {
        loop {
            let read = client.get(prefix).last(SortTarget::Create).max_create_rev(created).await?;
            let Some(before) = read.kvs.first() else { return Ok(()) };
            match wait_for_delete(client, &before.key, read.revision() + 1).await {
                Err(error) if error.is(EtcdError::Compacted) => {}
                other => other?,
            }
        }
    };
    tokio::select! {
        done = waiting => done,
        why = session.lost() => Err(why),
    }
}

/// Waits until the key is deleted, at this revision or later.
pub(crate) async fn wait_for_delete(client: &Client, key: &Bytes, from: i64) -> Result<()> {
    let mut watch = client.watch(key).rev(from).no_put().seek_leader().await?;
    while let Some(response) = watch.next().await {
        if response?.events.iter().any(|event| event.r#type() == EventType::Delete) {
            return Ok(());
        }
    }
    Err(Error::Closed)
}
