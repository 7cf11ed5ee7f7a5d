//! `v3lockpb.Lock`: the caller with the oldest key holds the lock.

use bytes::Bytes;
use etch_api::decode::decode;
use etch_api::pb::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use etch_api::{Code, Status};
use prost::Message as _;

use super::lock_queue::{Caller, Failure};

/// etcd's error for a waiter whose lease expired before it got the lock.
const EXPIRED: &str = "mutex: session is expired";

/// `Lock`: answers once the lock is held.
pub async fn lock(caller: Caller, message: &Bytes) -> Result<Bytes, Status> {
    let request: LockRequest = decode(message)?;
    Ok(take(caller, &request).await?)
}

async fn take(caller: Caller, request: &LockRequest) -> Result<Bytes, Failure> {
    let lease = caller.lease(request.lease).await?;
    let granted = caller.acquire(&request.name, lease, None).await?;
    let grant = granted.ok_or_else(|| Status::new(Code::Unknown, EXPIRED))?;
    Ok(LockResponse { header: grant.granted, key: grant.key }.encode_to_vec().into())
}

/// `Unlock`: deletes the key.
pub async fn unlock(caller: Caller, message: &Bytes) -> Result<Bytes, Status> {
    let request: UnlockRequest = decode(message)?;
    let deleted = caller.delete(request.key).await?;
    Ok(UnlockResponse { header: deleted.header }.encode_to_vec().into())
}
