//! Raft messages that reach a sole voter from a server that has its cluster id and is not among its members. The two
//! have different histories under the same ids: this member started empty, or from a snapshot, while the others could
//! not reach it. Raft must not see such messages, as equal indexes and terms do not mean equal entries here. Not here:
//! such requests before the first start (`ports::founder` in `etch_server`).

use std::fmt;

use bytes::Bytes;
use etch_api::pb::raftpb::{Message, MessageType};
use etch_disk::fs::RealDisk;
use etch_os::log_error;
use etch_raft_node::directory::{Finding, Mark};
use http::HeaderMap;
use prost::Message as _;

use crate::Member;
use crate::lifecycle::Fatal;

/// The member that has sent a request, as its headers say.
#[derive(Debug, PartialEq, Eq)]
pub struct Caller {
    id: u64,
    /// The sender's peer URLs, with commas between them.
    pub(crate) urls: String,
    /// The sender's cluster id.
    pub cluster: u64,
    /// The member that the request is addressed to. Only requests for streams have this header.
    pub target: Option<u64>,
}

impl Caller {
    /// Parses the sender from the headers. Returns `None` unless the sender is a member other than
    /// `us`.
    pub fn of(headers: &HeaderMap, us: u64) -> Option<Self> {
        let text = |name| headers.get(name)?.to_str().ok();
        let number = |name| u64::from_str_radix(text(name)?, 16).ok();
        Some(Self {
            id: number("x-server-from").filter(|id| *id != us)?,
            urls: text("x-peerurls").unwrap_or_default().to_owned(),
            cluster: number("x-etcd-cluster-id")?,
            target: number("x-raft-to"),
        })
    }

    /// Whether `member` is the sole voter and has never heard of the caller. A sole voter commits each addition itself,
    /// so it cannot just be behind; and it needs no message to make progress.
    pub fn is_outsider_to(&self, member: &Member) -> bool {
        let members = member.members();
        self.cluster == member.identity.cluster
            && members.get(self.id).is_none()
            && !members.is_removed(self.id)
            && members.voters_and_learners().0 == [member.identity.member]
    }

    /// Halts the member if an outsider's message shows that it leads a cluster with this member in it: each write that
    /// is acknowledged here would be missing there. A leftover member without a quorum does not halt it.
    pub fn stop_if_leader(&self, member: &Member, message: Bytes) {
        let Ok(message) = Message::decode(message) else { return };
        let leads = matches!(message.r#type(), MessageType::MsgHeartbeat | MessageType::MsgApp);
        // Until this member has applied an entry as the leader, its log may still hold the addition of the caller.
        let is_certain = member.lessor.is_primary() && self.is_outsider_to(member);
        if !leads || message.to() != member.identity.member || !is_certain {
            return;
        }
        let why =
            format!("{self} leads another cluster with the same id, and has this member in it");
        // Without the mark, a supervisor would restart the member, and it would serve until the next heartbeat each time.
        let dir = member.snap_dir.parent().unwrap_or(&member.snap_dir);
        if let Err(error) = Mark::Diverged.set_because(&RealDisk::new(), dir, &why) {
            log_error!(
                member.log,
                "failed to write file",
                "path" => Mark::Diverged.path(dir).display().to_string(),
                "error" => error.to_string(),
            );
        }
        let why = Finding::diverged(dir, &why).to_string();
        log_error!(
            member.log,
            "this member has lost acknowledged entries and cannot go on",
            "error" => why,
        );
        member.lifecycle.fail(Fatal::LogLost(why));
    }
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "member {:x} ({})", self.id, self.urls)
    }
}
