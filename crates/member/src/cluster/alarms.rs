//! The leader disarms the NOSPACE alarms of removed members, which would block all writes. It does
//! so by a proposal, since apply must keep them, as etcd does.
//!
//! If the remaining members lack space too, their next write raises the alarm again. CORRUPT stays:
//! nothing may raise it again, and the member that it names need not be the damaged one.

use std::sync::Arc;
use std::time::Duration;

use etch_api::internal::RequestKind;
use etch_api::pb::etcdserverpb::alarm_request::AlarmAction;
use etch_api::pb::etcdserverpb::{AlarmRequest, AlarmType};
use etch_host::log_info;
use prost::Message as _;

use crate::Member;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Disarms the NOSPACE alarms of removed members while this member leads. A proposal that fails is
/// repeated in the next round.
pub async fn monitor(member: Arc<Member>) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let alarms = member.alarms().list(AlarmType::Nospace);
        for alarm in alarms {
            if !member.is_leader() || !member.members().is_removed(alarm.member_id) {
                continue;
            }
            let request = AlarmRequest {
                action: AlarmAction::Deactivate.into(),
                member_id: alarm.member_id,
                alarm: alarm.alarm,
            };
            if member.propose(RequestKind::Alarm, request.encode_to_vec().into()).await.is_ok() {
                let id = format!("{:x}", alarm.member_id);
                log_info!(member.log, "disarmed the alarm of a removed member", "alarm" => "NOSPACE", "member-id" => id);
            }
        }
    }
}
