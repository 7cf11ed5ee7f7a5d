//! Disarms NOSPACE alarms whose cause is gone, since they block all writes. That takes a proposal,
//! because apply must keep alarms, as etcd does.
//!
//! A member disarms the alarm that its own quota has raised, and the leader disarms the alarms of
//! removed members. If another member lacks space too, its next write raises a new alarm. CORRUPT
//! stays: nothing may raise it again, and the member that it names need not be the damaged one.

use std::sync::Arc;
use std::time::Duration;

use etch_api::internal::RequestKind;
use etch_api::pb::etcdserverpb::alarm_request::AlarmAction;
use etch_api::pb::etcdserverpb::{AlarmRequest, AlarmType};
use etch_os::log_info;
use etch_state::alarm::Origin;
use prost::Message as _;

use crate::Member;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// For how many rounds in a row a member must have ample room before it disarms its alarm.
const ROUNDS_WITH_ROOM: u32 = 10;

/// Periodically disarms the NOSPACE alarms whose cause is gone. A proposal that fails is repeated in the next
/// round.
pub async fn monitor(member: Arc<Member>) {
    let mut rounds_with_room = 0u32;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        rounds_with_room = if has_needless_alarm(&member) { rounds_with_room + 1 } else { 0 };
        // Catch up first: a client may have raised the alarm too, in an entry that is not applied yet.
        if rounds_with_room >= ROUNDS_WITH_ROOM
            && member.linearize().await.is_ok()
            && has_needless_alarm(&member)
        {
            let message = "disarmed the alarm, since the space in use is well below the quota";
            disarm(&member, member.identity.member, message).await;
        }
        let alarms = member.alarms().list(AlarmType::Nospace);
        for alarm in alarms {
            if member.is_leader() && is_orphaned(&member, alarm.member_id) {
                disarm(&member, alarm.member_id, "disarmed the alarm of a removed member").await;
            }
        }
    }
}

/// Whether the member that an alarm names is gone. A restore gives the members new IDs, and does not
/// record the old IDs as removed.
fn is_orphaned(member: &Member, id: u64) -> bool {
    let is_by_quota = member.alarms().origin(id, AlarmType::Nospace) == Some(Origin::Quota);
    let members = member.members();
    members.is_removed(id) || is_by_quota && members.get(id).is_none()
}

/// Whether only this member's quota has raised its alarm, and the member has ample room again.
fn has_needless_alarm(member: &Member) -> bool {
    let origin = member.alarms().origin(member.identity.member, AlarmType::Nospace);
    origin == Some(Origin::Quota) && member.quota.has_ample_room()
}

async fn disarm(member: &Member, member_id: u64, message: &str) {
    let request = AlarmRequest {
        action: AlarmAction::Deactivate.into(),
        member_id,
        alarm: AlarmType::Nospace.into(),
    };
    if member.propose(RequestKind::Alarm, request.encode_to_vec().into()).await.is_ok() {
        log_info!(member.log, message, "alarm" => "NOSPACE", "member-id" => format!("{member_id:x}"));
    }
}
