//! The requests that `--auto-join` and `--observer` need: probes of peer ports, membership RPCs on
//! client ports, and the member's status.

mod calls;
mod credentials;
mod failure;
mod probe;
mod tls;

use etch_api::pb::etcdserverpb::AlarmType;
use etch_cluster::MemberStatus;

pub use self::calls::Calls;
pub use self::credentials::{CredentialFiles, Credentials};
pub use self::probe::{Probers, probe};
pub use self::tls::CallerTls;
use crate::Member;

/// The status of a running member. It waits for no disk and no other member.
pub fn member_status(member: &Member) -> MemberStatus {
    let (last_term, last_index) = member.view.last_entry();
    let mut alarms = Vec::new();
    for kind in [AlarmType::Nospace, AlarmType::Corrupt] {
        let raised = member.alarms().list(kind);
        alarms.extend(raised.iter().map(|alarm| (alarm.member_id, kind.as_str_name().to_owned())));
    }
    let members = member.members().iter().cloned().collect();
    let last_raise = member.members().last_raise().clone();
    let restore = last_raise.restore_of(member.identity.cluster);
    let mut integrity = member.integrity().clone();
    // Recompute the objection to a promotion, since a snapshot may have arrived after the last
    // comparison.
    integrity.objection = member.comparison.objection().filter(|_| integrity.is_on);
    integrity.is_outvoted = member.is_outvoted();
    MemberStatus {
        cluster: member.identity.cluster,
        id: member.identity.member,
        leader: member.view.leader(),
        term: member.view.term(),
        last_term,
        last_index,
        applied: member.view.applied(),
        revision: member.store.revision(),
        recoveries: last_raise.recoveries,
        raised_to: last_raise.revision,
        restored_from: restore.map(|restore| restore.source.clone()),
        db_size: member.sizes().0,
        alarms,
        members,
        integrity: Some(integrity),
        avoids_leadership: member.avoids_leadership,
    }
}
