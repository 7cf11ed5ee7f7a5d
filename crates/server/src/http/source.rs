//! The member as the source of the pages' contents.

use std::sync::Arc;

use bytes::Bytes;
use etch_api::pb::etcdserverpb::{AlarmMember, AlarmType, RangeRequest};
use etch_member::Member;
use etch_member::inbox::{Command, answer_channel};
use etch_member::serving::Serving;
use etch_raft_node::RaftStatus;

use super::pages::{self, CheckError};

impl pages::Member for Arc<Member> {
    fn leader(&self) -> u64 {
        self.view.leader()
    }

    fn is_learner(&self) -> bool {
        Member::members(self).get(self.identity.member).is_some_and(|m| m.is_learner)
    }

    fn is_observer(&self) -> bool {
        self.view.is_observer()
    }

    fn damage(&self) -> Option<String> {
        let integrity = self.integrity();
        integrity
            .damage
            .clone()
            .or_else(|| integrity.difference.clone().filter(|_| integrity.is_withheld))
    }

    fn serving(&self) -> Serving {
        Member::serving(self)
    }

    fn alarms(&self) -> Vec<pages::Alarm> {
        let alarms = Member::alarms(self);
        let shown = |alarm: &AlarmMember| match AlarmType::try_from(alarm.alarm) {
            Ok(AlarmType::Nospace) => Some(pages::Alarm::NoSpace),
            Ok(AlarmType::Corrupt) => Some(pages::Alarm::Corrupt),
            _ => None,
        };
        alarms.list(AlarmType::None).iter().filter_map(shown).collect()
    }

    fn serializable_read(&self) -> Result<(), CheckError> {
        let request =
            RangeRequest { key: Bytes::from_static(b"a"), limit: 1, ..RangeRequest::default() };
        self.store.range(&request).map(drop).map_err(|e| CheckError::ReadFailed(e.to_string()))
    }

    async fn linearizable_read(&self) -> Result<(), CheckError> {
        // A sole leader answers reads without its disk. etcd's read would time out.
        if self.view.disk_hangs() {
            return Err(CheckError::TimedOut);
        }
        self.linearize().await.map_err(CheckError::NoReadIndex)?;
        self.serializable_read()
    }

    fn cluster_version(&self) -> Option<String> {
        Member::members(self).version().map(|v| v.to_string())
    }

    fn storage_version(&self) -> Option<String> {
        Member::members(self).storage_version().map(|v| v.to_string())
    }

    fn cluster_id(&self) -> u64 {
        self.identity.cluster
    }

    fn auth_is_on(&self) -> bool {
        self.auth.is_enabled()
    }

    fn term(&self) -> u64 {
        self.view.term()
    }

    async fn raft(&self) -> Option<RaftStatus> {
        let (sender, receiver) = answer_channel();
        self.inbox.push(Command::Status(sender));
        receiver.await.ok()
    }

    fn members(&self) -> Vec<pages::MemberInfo> {
        let info = |m: &etch_state::members::Member| pages::MemberInfo {
            id: m.id,
            peer_urls: m.peer_urls.clone(),
            is_learner: m.is_learner,
            name: m.name.clone(),
            client_urls: m.client_urls.clone(),
        };
        Member::members(self).iter().map(info).collect()
    }
}
