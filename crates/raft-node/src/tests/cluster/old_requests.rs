//! Requests of etcd 3.5 in the log of a cluster that is upgraded from that release.

use etch_state::version::{ETCD, Version};

use super::*;

const OLD: Version = Version { major: 3, minor: 5, patch: 0 };

impl Cluster {
    /// A member of etcd 3.5 forwards a write to its v2 store. Returns the index of that entry.
    fn take_old_request(&mut self) -> u64 {
        let request = Bytes::from_static(b"\x08\x07\x12\x03PUT\x1a\x02/1");
        let entry = raftpb::Entry { data: Some(request), ..Default::default() };
        let proposal = Message {
            r#type: Some(MessageType::MsgProp.into()),
            from: Some(self.id(1)),
            to: Some(self.id(0)),
            entries: vec![entry],
            ..Message::default()
        };
        self.members[0].node.step(proposal).expect("a valid message");
        self.exchange(&[0, 1, 2]);
        self.members[0].node.view().applied()
    }

    /// Runs until the cluster version is `lowest`.
    fn run(&mut self, lowest: Version) {
        self.members[0].node.set_lowest_version(Some(lowest));
        self.members[0].now_ms += 10_000;
        self.exchange(&[0, 1, 2]);
        // A commit may be running already.
        for _ in 0..3 {
            self.members.iter_mut().for_each(World::commit);
            self.exchange(&[0, 1, 2]);
        }
        let version = self.members[0].node.state().members().version();
        assert_eq!(version, Some(lowest));
    }
}

#[test]
fn the_log_begins_behind_requests_of_etcd_3_5_once_the_cluster_has_left_it() {
    let mut cluster = Cluster::new();
    let old = cluster.take_old_request();
    cluster.run(OLD);
    assert!(cluster.members.iter().all(|member| member.node.view().snapshot_index() == 0));
    cluster.run(ETCD.cluster());
    for member in &cluster.members {
        let begins = member.node.view().snapshot_index();
        assert!(begins >= old, "{begins} < {old}");
    }
}

/// A member that joins may run etcd 3.7, which exits on requests in etcd 3.5's format.
#[test]
fn a_leader_sends_no_requests_of_etcd_3_5_once_the_cluster_has_left_it() {
    let mut cluster = Cluster::new();
    cluster.members[0].node.config.catchup_entries = 5000;
    let old = cluster.take_old_request();
    let forgotten = |cluster: &Cluster| cluster.members[0].node.raft.log().compacted();
    cluster.run(OLD);
    assert_eq!(forgotten(&cluster), 0);
    cluster.run(ETCD.cluster());
    assert_eq!(forgotten(&cluster), old);
}

/// Old requests must still be tracked after a restart, because etcd 3.7 may later start on this
/// WAL.
#[test]
fn a_start_finds_the_requests_of_etcd_3_5() {
    let mut cluster = Cluster::new();
    let old = cluster.take_old_request();
    cluster.members[2].settle();
    let again = World::start(cluster.members[2].disk.crash(Crash::KeepAll), &recovery_of(2));
    assert!(again.node.view().applied() >= old);
    assert_eq!(again.node.tree.old_request(), old);
}
