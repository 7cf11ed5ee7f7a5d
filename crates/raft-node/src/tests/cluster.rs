//! Three members whose messages the test delivers: which messages they may send, and when; and the leader's database
//! installed on a member that is behind.

mod ack_filter;
mod apply_unsynced;
mod avoid_leadership;
mod canceled;
mod changes;
mod fast_election;
mod group_commit;
mod long_apply;
mod lost_proposals;
mod old_requests;
mod overload;
mod raft_fixes;
mod reads;
mod refusals;
mod replicas;
mod retention;
mod slow_disks;
mod slow_links;
mod sole_voter;
mod tokens;
mod transfer;
mod upstream;

use std::path::Path;

use etch_api::pb::raftpb::{ConfChangeType, Message, MessageType, Snapshot};
use etch_disk::fs::Open;
use etch_disk::snap;
use etch_state::Incoming;

use super::*;
use crate::output::SaveSnapshot;
use crate::{Initiator, Note, Refusal};

const ALL: &[usize] = &[0, 1, 2];

/// Three members, of which the first leads, and the messages in flight.
struct Cluster {
    members: Vec<World>,
    wire: Vec<Message>,
}

fn recovery_of(us: usize) -> Recovery {
    let founder = |n: usize| {
        Member::new(&format!("m{n}"), &[format!("http://127.0.0.1:{}", 2380 + n)], "token", None)
    };
    Recovery {
        new_member: founder(us),
        others: (0..3).filter(|n| *n != us).map(founder).collect(),
        ..recovery()
    }
}

impl Cluster {
    fn new() -> Self {
        Self::with_config(config)
    }

    fn with_config(config: impl Fn(u64) -> Config) -> Self {
        let start = |n| World::start_with(MemDisk::new(), &recovery_of(n), &config);
        let members = (0..3).map(start).collect();
        let mut cluster = Self { members, wire: Vec::new() };
        // Only the first member's clock runs, so it campaigns.
        while cluster.members[0].node.view().leader() != cluster.id(0) {
            cluster.members[0].now_ms += 100;
            cluster.exchange(&[0, 1, 2]);
        }
        cluster.exchange(&[0, 1, 2]);
        cluster
    }

    fn id(&self, member: usize) -> u64 {
        self.members[member].node.id()
    }

    /// Runs a member until it is idle. Its WAL is synced; its B+tree is not committed.
    fn turn(&mut self, member: usize) {
        let m = &mut self.members[member];
        for _ in 0..3 {
            m.turn();
            m.sync();
        }
        m.turn();
        self.wire.append(&mut m.out.messages);
    }

    /// Delivers the messages between these members until there are no more. Other messages are lost.
    fn exchange(&mut self, members: &[usize]) {
        members.iter().for_each(|m| self.turn(*m));
        while !self.wire.is_empty() {
            for message in std::mem::take(&mut self.wire) {
                let ids = members.iter().map(|m| (*m, self.id(*m)));
                let parties: Vec<usize> = ids
                    .filter(|(_, id)| *id == message.to() || *id == message.from())
                    .map(|(m, _)| m)
                    .collect();
                let to = parties.iter().find(|m| self.id(**m) == message.to()).copied();
                if let (Some(to), 2) = (to, parties.len()) {
                    self.members[to].node.step(message).expect("a valid message");
                }
            }
            members.iter().for_each(|m| self.turn(*m));
        }
    }

    /// Delivers the messages that `may_pass` accepts until there are no more. WAL writes are reported as durable
    /// without being made, so that tests can write much.
    fn exchange_in_memory(&mut self, may_pass: impl Fn(&Message) -> bool) {
        loop {
            for member in &mut self.members {
                for _ in 0..4 {
                    member.turn();
                    let written = member.finished_writes().last().map(|write| write.sequence);
                    written.into_iter().for_each(|write| member.node.log_written(write));
                }
                self.wire.append(&mut member.out.messages);
            }
            self.wire.retain(&may_pass);
            if self.wire.is_empty() {
                return;
            }
            for message in std::mem::take(&mut self.wire) {
                let to = (0..3).find(|m| self.id(*m) == message.to()).expect("a member");
                self.members[to].node.step(message).expect("a valid message");
            }
        }
    }

    /// Advances all clocks by `ms`, while only these members are connected.
    fn wait(&mut self, ms: u64, members: &[usize]) {
        for _ in 0..ms / 50 {
            self.members.iter_mut().for_each(|member| member.now_ms += 50);
            (0..3).for_each(|member| self.turn(member));
            self.exchange(members);
        }
    }

    /// The outcome of a call, once it has one.
    fn outcome(&self, member: usize, caller: u32) -> Option<Result<(), Error>> {
        let answer = self.members[member].answers.iter().find(|(c, _)| *c == caller);
        answer.map(|(_, answer)| answer.as_ref().map(drop).map_err(|why| *why))
    }

    /// The one of these members that leads.
    fn leader_among(&self, members: &[usize]) -> Option<usize> {
        members.iter().copied().find(|member| self.members[*member].node.raft.is_leader())
    }

    /// Puts a key through a member, and expects success.
    fn put(&mut self, through: usize, members: &[usize], caller: u32) {
        self.members[through].put("key", caller);
        self.exchange(members);
        let answers = &self.members[through].answers;
        let answer = answers.iter().find(|(c, _)| *c == caller);
        assert!(matches!(answer, Some((_, Ok(_)))), "{answer:?}");
    }

    /// Takes the messages of this type that are in flight.
    fn take(&mut self, kind: MessageType) -> Vec<Message> {
        self.wire.extract_if(.., |m| m.r#type() == kind).collect()
    }

    /// A read-index request.
    fn asks(&self, from: usize, to: usize, id: &'static [u8]) -> Message {
        let entry = etch_api::pb::raftpb::Entry { data: Some(id.into()), ..Default::default() };
        Message {
            r#type: Some(MessageType::MsgReadIndex.into()),
            from: Some(self.id(from)),
            to: Some(self.id(to)),
            entries: vec![entry],
            ..Message::default()
        }
    }

    /// Lets the last member fall behind until the leader sends it a snapshot. Returns the message and the received
    /// database.
    fn fall_behind(&mut self) -> (Message, Incoming) {
        let behind = self.members[2].revision();
        for caller in 100..160 {
            self.put(0, &[0, 1], caller);
            self.members[0].commit();
        }
        let sent = loop {
            self.members[0].now_ms += 100;
            self.exchange(&[0, 1, 2]);
            let commit = self.members[0].out.commit.as_mut();
            let sent = commit.and_then(|commit| commit.send.take());
            self.members[0].commit();
            if let Some(sent) = sent {
                break sent;
            }
        };
        assert_eq!(self.members[2].revision(), behind, "entries are gone from the log");
        let root = self.members[0].backend.snapshot();
        let mut bytes = vec![0; root.size() as usize];
        let mut at = 0;
        while at < bytes.len() {
            at += root.read_at(at as u64, &mut bytes[at..]).expect("it is intact");
        }
        let SaveSnapshot { index, term, conf_state, .. } = sent.at;
        let dir = Path::new("/data/member/snap");
        let disk = &self.members[2].disk;
        let path = snap::Snapshotter::new(Arc::new(disk.clone()), dir).db_path(index);
        let file = disk.open(&path, Open::Create).expect("the disk has room");
        file.write_at(&bytes, 0).expect("the disk has room");
        file.sync().expect("the disk syncs");
        disk.sync_dir(dir).expect("the disk syncs");
        let message = Message {
            r#type: Some(MessageType::MsgSnap.into()),
            from: Some(self.id(0)),
            to: Some(self.id(2)),
            term: Some(sent.to[0].1),
            snapshot: Some(Snapshot::of(index, term, conf_state, Bytes::new())),
            ..Message::default()
        };
        let shared_disk: Arc<dyn Disk> = Arc::new(disk.clone());
        let options = backend::Options::default();
        let state = recovery().state;
        (message, Incoming::open(&shared_disk, &path, options, &state).expect("the file is whole"))
    }
}

/// If a member reuses the id of a read-index request, a late acknowledgement of the first must not confirm the second:
/// the leader may have been deposed in between.
#[test]
fn i20418_r397_a_late_answer_confirms_no_read_after_it() {
    let mut cluster = Cluster::new();
    let question = cluster.asks(1, 0, b"the same");
    cluster.members[0].node.step(question.clone()).expect("a valid question");
    cluster.turn(0);
    for heartbeat in cluster.take(MessageType::MsgHeartbeat) {
        let to = if heartbeat.to() == cluster.id(1) { 1 } else { 2 };
        cluster.members[to].node.step(heartbeat).expect("a heartbeat of the leader");
        cluster.turn(to);
    }
    let mut acknowledged = cluster.take(MessageType::MsgHeartbeatResp);
    let late = acknowledged.pop().expect("both have answered");
    cluster.members[0].node.step(acknowledged.remove(0)).expect("an answer");
    cluster.turn(0);
    let answer = cluster.take(MessageType::MsgReadIndexResp);
    assert_eq!(answer[0].entries[0].data(), b"the same", "under the id that was asked");

    // The leader is paused, and the others elect another.
    let new = loop {
        for member in [1, 2] {
            cluster.members[member].now_ms += 100;
        }
        cluster.exchange(&[1, 2]);
        if let Some(new) = [1, 2].into_iter().find(|m| cluster.members[*m].node.raft.is_leader()) {
            break new;
        }
    };
    cluster.put(new, &[1, 2], 1);
    cluster.members[0].node.read(7);
    cluster.turn(0);
    cluster.members[0].node.step(question).expect("a valid question");
    cluster.turn(0);
    cluster.members[0].node.step(late).expect("an answer");
    cluster.turn(0);
    assert!(cluster.take(MessageType::MsgReadIndexResp).is_empty(), "a stale read");
    assert!(cluster.members[0].answers.is_empty(), "and one of the leader's own");
}

/// A new leader does not know the commit index, so it answers read-index requests only after its first commit.
#[test]
fn i7331_reads_wait_for_the_first_commit_of_the_term() {
    let mut cluster = Cluster::new();
    // The second member has the entry without knowing that it is committed; the third lacks it.
    cluster.members[0].put("key", 1);
    cluster.turn(0);
    let to = cluster.id(1);
    let append = cluster.take(MessageType::MsgApp).into_iter().find(|m| m.to() == to);
    cluster.members[1].node.step(append.expect("an entry for each")).expect("a valid append");
    cluster.turn(1);
    for acknowledged in cluster.take(MessageType::MsgAppResp) {
        cluster.members[0].node.step(acknowledged).expect("an answer");
    }
    cluster.turn(0);
    assert!(matches!(cluster.members[0].answers[..], [(1, Ok(_))]));
    let written = cluster.members[0].node.view().applied();
    cluster.wire.clear();

    let leads = |cluster: &Cluster| cluster.members[1].node.raft.is_leader();
    while !leads(&cluster) {
        cluster.members[1].now_ms += 100;
        cluster.members[2].now_ms += 50;
        [1, 2].into_iter().for_each(|member| cluster.turn(member));
        for message in std::mem::take(&mut cluster.wire) {
            let to = [1, 2].into_iter().find(|m| cluster.id(*m) == message.to());
            if let Some(to) = to.filter(|_| !leads(&cluster)) {
                cluster.members[to].node.step(message).expect("a valid message");
            }
        }
    }
    let question = cluster.asks(2, 1, b"early");
    cluster.members[1].node.step(question).expect("a valid question");
    cluster.members[1].node.read(7);
    cluster.turn(1);
    assert!(cluster.members[1].node.view().committed() < written);
    let early = cluster.members[1].answers.iter().any(|(caller, _)| *caller == 7);
    assert!(!early, "a read of its own");
    let (answers, others) = std::mem::take(&mut cluster.wire)
        .into_iter()
        .partition::<Vec<_>, _>(|m| m.r#type() == MessageType::MsgReadIndexResp);
    assert!(answers.is_empty(), "answered with what the leader knew before");
    cluster.wire = others;
    let mut answer = None;
    while answer.is_none() {
        for message in std::mem::take(&mut cluster.wire) {
            if message.r#type() == MessageType::MsgReadIndexResp {
                answer = Some(message.index());
            } else if let Some(to) = [1, 2].into_iter().find(|m| cluster.id(*m) == message.to()) {
                cluster.members[to].node.step(message).expect("a valid message");
            }
        }
        cluster.members[1].now_ms += 100;
        [1, 2].into_iter().for_each(|member| cluster.turn(member));
    }
    assert!(answer >= Some(written), "{answer:?} < {written}");
}

/// A heartbeat's commit index is at most what the member has acknowledged, so this member has lost entries.
#[test]
fn i20269_rs575_a_heartbeat_beyond_the_log_is_refused() {
    let mut cluster = Cluster::new();
    let last = cluster.members[1].node.raft.last_index();
    let heartbeat = |commit| Message {
        r#type: Some(MessageType::MsgHeartbeat.into()),
        from: Some(cluster.id(0)),
        to: Some(cluster.id(1)),
        term: Some(cluster.members[0].node.view().term()),
        commit: Some(commit),
        ..Message::default()
    };
    let good = heartbeat(last);
    let beyond = heartbeat(last + 1);
    let node = &mut cluster.members[1].node;
    assert_eq!(node.step(good), Ok(()));
    assert_eq!(node.step(beyond), Err(Refusal::LogLost { commit: last + 1, last }));
}

/// No member can have entries of this term that its leader lacks. raft-rs would trust the acknowledgement.
#[test]
fn i10166_an_acknowledgement_beyond_the_log_is_refused() {
    let mut cluster = Cluster::new();
    let last = cluster.members[0].node.raft.last_index();
    let acknowledgement = |index| Message {
        r#type: Some(MessageType::MsgAppResp.into()),
        from: Some(cluster.id(1)),
        to: Some(cluster.id(0)),
        term: Some(cluster.members[0].node.view().term()),
        index: Some(index),
        ..Message::default()
    };
    let good = acknowledgement(last);
    let beyond = acknowledgement(last + 1);
    // A former leader may have lost its last entries in a restart.
    let late = Message { to: Some(cluster.id(2)), ..beyond.clone() };
    assert_eq!(cluster.members[2].node.step(late), Ok(()));
    let node = &mut cluster.members[0].node;
    assert_eq!(node.step(good), Ok(()));
    assert!(matches!(node.step(beyond), Err(Refusal::Broken(_))));
}

/// etcd 3.7.0 to 3.7.2 send the messages of one batch in reverse.
#[test]
fn i21778_appends_in_reverse_cost_no_rejection() {
    let mut cluster = Cluster::new();
    for caller in 1..=3 {
        cluster.members[0].put("key", caller);
        cluster.members[0].now_ms += 2;
        cluster.turn(0);
    }
    let to = cluster.id(1);
    let appends = cluster.take(MessageType::MsgApp);
    let appends: Vec<Message> = appends.into_iter().filter(|m| m.to() == to).collect();
    assert_eq!(appends.len(), 3);
    for append in appends.into_iter().rev() {
        cluster.members[1].node.step(append).expect("a valid append");
    }
    cluster.turn(1);
    let answers = cluster.take(MessageType::MsgAppResp);
    assert!(!answers.is_empty() && answers.iter().all(|answer| !answer.reject()), "{answers:?}");
    let last = cluster.members[0].node.raft.last_index();
    assert_eq!(answers.iter().map(Message::index).max(), Some(last));
}

/// The next leader commits the entries after a leader's removal: raft-rs panics if the removed one does.
#[test]
fn r77_rs584_a_removed_leader_commits_nothing_more() {
    let mut cluster = Cluster::new();
    let us = recovery_of(0).new_member;
    let kind = ConfChangeType::ConfChangeRemoveNode;
    let context = us.change_context(false);
    cluster.members[0].node.propose_change(kind, us.id, context, 1);
    cluster.turn(0);
    let removal = cluster.take(MessageType::MsgApp);
    cluster.members[0].put("key", 2);
    cluster.turn(0);
    let put = cluster.take(MessageType::MsgApp);
    for appends in [removal, put] {
        cluster.wire = appends;
        cluster.exchange(&[0, 1, 2]);
    }
    assert!(matches!(cluster.members[0].answers[..], [(1, Ok(_)), ..]));
    let took = fast_election::elect(&mut cluster, &[1, 2]);
    assert!(took <= 300, "{took} ms");
    let new = [1, 2].into_iter().find(|m| cluster.members[*m].node.raft.is_leader());
    cluster.put(new.expect("one leads"), &[1, 2], 3);
}

/// A commit of the old state must not reach the new file, so the installation waits for it.
#[test]
fn i20271_a_snapshot_waits_for_the_commit_under_way() {
    let mut cluster = Cluster::new();
    cluster.put(0, &[0, 1, 2], 1);
    cluster.members[2].node.hurry_commit();
    cluster.turn(2);
    cluster.turn(2);
    assert!(cluster.members[2].out.commit.is_some(), "a commit is under way");
    let (message, incoming) = cluster.fall_behind();
    let before = cluster.members[2].revision();
    assert_eq!(cluster.members[2].node.install(message, incoming), Ok(true));
    cluster.turn(2);
    assert_eq!(cluster.members[2].revision(), before);
    cluster.members[2].commit();
    cluster.turn(2);
    assert_eq!(cluster.members[2].revision(), cluster.members[0].revision());
    let notes = &cluster.members[2].out.notes;
    assert!(notes.iter().any(|note| matches!(note, Note::SnapshotInstalled(_))));
    // After the snapshot, the member receives log entries again.
    let sent_to = cluster.id(2);
    cluster.members[0].node.snapshot_sent(sent_to, true);
    cluster.put(0, &[0, 1, 2], 2);
    cluster.members[0].now_ms += 100;
    cluster.exchange(&[0, 1, 2]);
    assert_eq!(cluster.members[2].revision(), cluster.members[0].revision());
}

/// etcd 3.7 starts from the last snapshot record in the WAL, whatever its index.
#[test]
fn an_own_snapshot_is_not_recorded_after_the_leaders() {
    let mut cluster = Cluster::new();
    cluster.put(0, &[0, 1, 2], 1);
    cluster.members[2].commit();
    cluster.members[2].node.config.snapshot_count = 0;
    cluster.turn(2);
    cluster.turn(2);
    let commit = cluster.members[2].out.commit.as_ref().expect("a commit is under way");
    assert!(commit.snapshot.is_some());
    let (message, incoming) = cluster.fall_behind();
    let member = &mut cluster.members[2];
    assert_eq!(member.node.install(message, incoming), Ok(true));
    member.turn();
    assert!(member.out.log.iter().any(|write| write.install.is_some()));
    // The commit ends before the WAL has its snapshot's record.
    member.commit();
    member.turn();
    assert!(member.out.log.iter().all(|write| write.snapshot.is_none()));
    cluster.turn(2);
    assert_eq!(cluster.members[2].revision(), cluster.members[0].revision());
}

/// The WAL is synced one write at a time. Once the new database is installed, the synced part must suffice for a start.
#[test]
fn a_snapshot_in_place_needs_no_later_write() {
    let mut cluster = Cluster::new();
    let (message, incoming) = cluster.fall_behind();
    let new = cluster.members[0].revision();
    let member = &mut cluster.members[2];
    member.commit();
    assert_eq!(member.node.install(message, incoming), Ok(true));
    member.turn();
    let mut later = member.out.log.split_off(1);
    while member.revision() < new {
        member.sync();
        member.turn();
        if member.out.log.is_empty() {
            member.out.log.extend(later.drain(..later.len().min(1)));
        }
    }
    let again = World::start(member.disk.crash(Crash::LoseAll), &recovery_of(2));
    assert_eq!(again.revision(), new);
}

/// The WAL records the leader's snapshot, and its database is not installed yet.
#[test]
fn i10219_i18055_a_crash_between_record_and_exchange_ends_with_the_snapshot() {
    for crash in [Crash::KeepAll, Crash::LoseAll] {
        let mut cluster = Cluster::new();
        cluster.put(0, &[0, 1, 2], 1);
        let (message, incoming) = cluster.fall_behind();
        let member = &mut cluster.members[2];
        member.commit();
        assert_eq!(member.node.install(message, incoming), Ok(true));
        member.turn();
        assert!(member.out.log.iter().any(|write| write.install.is_some()));
        member.sync();
        let old = member.revision();
        let again = World::start(member.disk.crash(crash), &recovery_of(2));
        let new = cluster.members[0].revision();
        assert!(old < new);
        assert_eq!(again.revision(), new, "{crash:?}");
    }
}

/// A received database that was never installed is as large as the member's own database, and
/// nothing else would remove it.
#[test]
fn i7876_a_database_that_never_came_into_use_goes_with_the_next_start() {
    let mut cluster = Cluster::new();
    let (_, incoming) = cluster.fall_behind();
    drop(incoming);
    let member = &mut cluster.members[2];
    let sent = |disk: &MemDisk| {
        let names = disk.list(&recovery().snap_dir).unwrap();
        names.into_iter().filter(|name| name.ends_with(".snap.db")).count()
    };
    assert_eq!(sent(&member.disk), 1);
    let again = World::start(member.disk.crash(Crash::KeepAll), &recovery_of(2));
    assert_eq!(sent(&again.disk), 0);
}

/// The WAL records the leader's snapshot, and its database was deleted, so the member cannot start.
#[test]
fn i14569_without_the_database_of_its_snapshot_a_member_says_why_it_does_not_start() {
    let mut cluster = Cluster::new();
    let (message, incoming) = cluster.fall_behind();
    let index = incoming.index();
    let member = &mut cluster.members[2];
    member.commit();
    assert_eq!(member.node.install(message, incoming), Ok(true));
    member.turn();
    member.sync();
    let disk: Arc<dyn Disk> = Arc::new(member.disk.crash(Crash::KeepAll));
    let sent = snap::Snapshotter::new(Arc::clone(&disk), &recovery().snap_dir).db_path(index);
    disk.remove(&sent).unwrap();
    let refused = recovery_of(2).open(&disk).err().expect("entries are missing").to_string();
    assert!(refused.contains("does not match with snapshot"), "{refused}");
}

/// As in etcd, only a new leader reports a timeout as caused by the leader's failure.
#[test]
fn i5214_a_lost_proposal_of_a_follower_gets_a_plain_timeout() {
    let mut cluster = Cluster::new();
    // The forwarded proposal is lost with the leader, and is not repeated.
    cluster.members[1].put("key", SINGLE_ATTEMPT);
    cluster.turn(1);
    assert_eq!(cluster.take(MessageType::MsgProp).len(), 1);
    cluster.wire.clear();
    while cluster.members[1].answers.is_empty() {
        let is_led = cluster.members[2].node.raft.is_leader();
        cluster.members[1].now_ms += if is_led { 100 } else { 25 };
        cluster.members[2].now_ms += 100;
        cluster.exchange(&[1, 2]);
    }
    assert!(cluster.members[2].node.raft.is_leader());
    assert!(matches!(cluster.members[1].answers[..], [(SINGLE_ATTEMPT, Err(Error::Timeout))]));
}

/// The leader fails while its snapshot is installed. A campaign would make raft-rs read entries that are gone.
#[test]
fn i12163_a_member_does_not_campaign_while_it_installs_a_snapshot() {
    let mut cluster = Cluster::new();
    cluster.put(0, &[0, 1, 2], 1);
    cluster.members[2].node.hurry_commit();
    cluster.turn(2);
    cluster.turn(2);
    assert!(cluster.members[2].out.commit.is_some(), "a commit is under way");
    let (message, incoming) = cluster.fall_behind();
    let leader = message.from();
    assert_eq!(cluster.members[2].node.install(message, incoming), Ok(true));
    cluster.turn(2);
    let now = Message {
        r#type: Some(MessageType::MsgTimeoutNow.into()),
        from: Some(leader),
        to: Some(cluster.id(2)),
        term: Some(cluster.members[2].node.view().term()),
        ..Message::default()
    };
    assert_eq!(cluster.members[2].node.step(now), Ok(()));
    for _ in 0..30 {
        cluster.members[2].now_ms += 100;
        cluster.turn(2);
        let member = &cluster.members[2];
        assert!(member.node.wake_at() > member.now_ms, "there is nothing to do");
    }
    cluster.wire.clear();
    cluster.members[2].commit();
    cluster.turn(2);
    assert_eq!(cluster.members[2].revision(), cluster.members[0].revision());
    cluster.members[2].now_ms += 100;
    cluster.turn(2);
    assert!(!cluster.take(MessageType::MsgPreVote).is_empty(), "the election timeout has passed");
}

/// If the new database cannot be renamed, the entries after the snapshot must not reach the old state.
#[test]
fn a_snapshot_that_cannot_be_put_in_place_ends_the_member() {
    let mut cluster = Cluster::new();
    let (message, incoming) = cluster.fall_behind();
    let index = incoming.index();
    let dir = Path::new("/data/member/snap");
    let disk = Arc::new(cluster.members[2].disk.clone());
    cluster.members[2].commit();
    assert_eq!(cluster.members[2].node.install(message, incoming), Ok(true));
    disk.remove(&snap::Snapshotter::new(disk.clone(), dir).db_path(index)).expect("it is there");
    let before = cluster.members[2].revision();
    cluster.turn(2);
    let notes = &cluster.members[2].out.notes;
    assert!(notes.iter().any(|note| matches!(note, Note::StorageFailed(_))), "{notes:?}");
    let sent_to = cluster.id(2);
    cluster.members[0].node.snapshot_sent(sent_to, true);
    cluster.put(0, &[0, 1, 2], 2);
    cluster.members[0].now_ms += 100;
    cluster.exchange(&[0, 1, 2]);
    assert_eq!(cluster.members[2].revision(), before);
    assert!(cluster.members[2].out.commit.is_none());
}

/// A member that is slower than the majority catches up from the log, however large the values are.
#[test]
fn i2698_a_slow_member_needs_no_snapshot() {
    const VALUE: usize = 1 << 20;
    let mut cluster = Cluster::new();
    for member in &mut cluster.members {
        (member.node.config.catchup_entries, member.node.config.max_request_bytes) =
            (5000, 2 * VALUE);
    }
    let value = Bytes::from(vec![b'v'; VALUE]);
    let put = PutRequest { key: "k".into(), value, ..PutRequest::default() }.encode_to_vec();
    let slow = cluster.id(2);
    for _ in 0..20 {
        for _ in 0..4 {
            cluster.members[0].node.propose(&Header::default(), RequestKind::Put, &put, None);
        }
        cluster.members[0].now_ms += 100;
        // The slow member gets heartbeats, but no entries.
        cluster.exchange_in_memory(|m| m.to() != slow || m.r#type() != MessageType::MsgApp);
    }
    cluster.members[0].node.unreachable(slow);
    cluster.members[0].now_ms += 100;
    cluster.exchange_in_memory(|_| true);
    assert_eq!(cluster.members[2].revision(), cluster.members[0].revision());
    assert!(cluster.members[0].node.retention.kept_after(slow).is_none(), "a snapshot is sent");
}
