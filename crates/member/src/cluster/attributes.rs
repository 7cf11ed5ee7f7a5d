//! Restores the names and client URLs that the member table lacks. etcd up to 3.5.19 did not write
//! them to the database, and a member publishes them only at its start.

use std::sync::Arc;
use std::time::Duration;

use etch_api::internal::RequestKind;
use etch_api::pb::membershippb::{Attributes, ClusterMemberAttrSetRequest};
use etch_os::log_info;
use etch_state::members::Member as MemberRow;
use prost::Message as _;

use super::corruption::{get, linearize_peer};
use super::routes::MEMBERS;
use crate::Member;

/// How often to check for missing names and client URLs. A snapshot from an old etcd leader can
/// remove them at any time.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Restores missing names and client URLs in the member table, until the member stops.
pub(super) async fn monitor(member: Arc<Member>, own: Attributes) {
    member.lifecycle.until(|progress| progress.is_published).await;
    loop {
        let bare: Vec<_> =
            member.members().iter().filter(|row| row.client_urls.is_empty()).cloned().collect();
        for row in bare {
            let found = if row.id == member.identity.member {
                Some(own.clone())
            } else {
                ask(&member, &row).await
            };
            if let Some(found) = found.filter(|found| !found.client_urls.is_empty()) {
                restore(&member, &row, found).await;
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Asks the member `row` for its own name and client URLs, after it has caught up.
async fn ask(member: &Member, row: &MemberRow) -> Option<Attributes> {
    member.peers.transport.active_since(row.id)?;
    linearize_peer(member, &row.peer_urls).await?;
    let rows: Vec<MemberRow> =
        serde_json::from_slice(&get(member, &row.peer_urls, MEMBERS).await?).ok()?;
    let own = rows.into_iter().find(|own| own.id == row.id)?;
    Some(Attributes { name: own.name, client_urls: own.client_urls })
}

async fn restore(member: &Member, row: &MemberRow, attributes: Attributes) {
    // A new member may have published its attributes itself in the meantime.
    if member.linearize().await.is_err() || member.members().get(row.id) != Some(row) {
        return;
    }
    let request =
        ClusterMemberAttrSetRequest { member_id: row.id, member_attributes: Some(attributes) };
    if member
        .propose(RequestKind::ClusterMemberAttrSet, request.encode_to_vec().into())
        .await
        .is_ok()
    {
        log_info!(member.log, "restored the name and client URLs of a member", "member-id" => format!("{:x}", row.id));
    }
}
