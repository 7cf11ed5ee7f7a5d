//! Disks that take longer than an election timeout for each sync.

use super::*;

/// A cluster with a given duration of WAL syncs for each member.
pub(super) struct Slow {
    pub(super) cluster: Cluster,
    pub(super) sync_ms: [u64; 3],
    /// When the sync that runs on each member ends, and the last write that it covers.
    syncs: [Option<(u64, u64)>; 3],
    callers: u32,
}

impl Slow {
    pub(super) fn new(sync_ms: [u64; 3]) -> Self {
        let mut cluster = Cluster::new();
        cluster.members.iter_mut().for_each(|member| member.log_stalls = true);
        Self { cluster, sync_ms, syncs: [None; 3], callers: 0 }
    }

    /// Runs these members for `ms`, each with a put every second. Returns how many puts succeeded.
    pub(super) fn load(&mut self, ms: u64, members: &[usize]) -> usize {
        self.cluster.members.iter_mut().for_each(|member| member.answers.clear());
        for step in 0..ms / 50 {
            for &number in members {
                let member = &mut self.cluster.members[number];
                let sync = &mut self.syncs[number];
                member.now_ms += 50;
                member.node.advance(member.now_ms);
                if let Some((_, write)) = sync.take_if(|(ends, _)| *ends <= member.now_ms) {
                    member.node.log_written(write);
                }
                if sync.is_none() {
                    let last = std::mem::take(&mut member.out.log).pop();
                    *sync = last.map(|w| (member.now_ms + self.sync_ms[number], w.sequence));
                }
                if step % 20 == number as u64 {
                    self.callers += 1;
                    member.put("key", self.callers);
                }
                member.commit();
            }
            self.cluster.exchange(members);
        }
        let answers = self.cluster.members.iter().flat_map(|member| &member.answers);
        answers.filter(|(_, answer)| answer.is_ok()).count()
    }

    pub(super) fn term(&self) -> u64 {
        self.cluster.members.iter().map(|member| member.node.view().term()).max().unwrap_or(0)
    }
}

#[test]
fn where_all_disks_are_slow_the_leader_stays_and_takes_writes() {
    for sync_ms in [[1500; 3], [2000; 3], [2000, 1200, 1500]] {
        let mut slow = Slow::new(sync_ms);
        let term = slow.term();
        slow.load(15_000, ALL);
        let puts = slow.load(15_000, ALL);
        assert!(puts >= 15, "{puts} puts with {sync_ms:?}");
        assert_eq!(slow.term(), term, "{sync_ms:?}");
    }
}

#[test]
fn members_with_slow_disks_elect_a_leader() {
    for sync_ms in [1500, 2500] {
        let mut slow = Slow::new([sync_ms; 3]);
        slow.load(5000, ALL);
        let term = slow.term();
        slow.load(25_000, &[1, 2]);
        assert!(slow.load(10_000, &[1, 2]) > 0, "no put with {sync_ms} ms");
        assert!(slow.term() <= term + 2, "{} elections with {sync_ms} ms", slow.term() - term);
    }
}

/// Without pre-vote, a member that times out while the other one syncs its own vote becomes a candidate too.
#[test]
fn members_with_slow_disks_split_the_vote_only_once() {
    for (sync_ms, seed) in
        [1000, 1500, 2500].into_iter().flat_map(|ms| (0..5).map(move |n| (ms, n)))
    {
        let mut slow = Slow::new([sync_ms; 3]);
        for (number, member) in slow.cluster.members.iter_mut().enumerate() {
            let disk = member.disk.crash(Crash::KeepAll);
            let recovery = recovery_of(number);
            let config = |id| Config { pre_vote: false, seed, ..config(id) };
            *member = World { log_stalls: true, ..World::start_with(disk, &recovery, config) };
        }
        let term = slow.term();
        while slow.cluster.leader_among(&[1, 2]).is_none() {
            slow.load(50, &[1, 2]);
            assert!(slow.term() <= term + 2, "a third election with {sync_ms} ms, seed {seed}");
        }
    }
}

#[test]
fn a_leader_whose_disk_alone_is_slow_hands_over_once() {
    let mut slow = Slow::new([3000, 0, 0]);
    let term = slow.term();
    slow.load(2000, ALL);
    let leader = slow.cluster.leader_among(&[1, 2]).expect("another member leads");
    assert_eq!(slow.cluster.members[0].node.view().leader(), slow.cluster.id(leader));
    slow.load(20_000, ALL);
    assert_eq!(slow.term(), term + 1);
}

#[test]
fn calls_time_out_while_the_disk_of_a_sole_voter_hangs() {
    let mut world = World::open(MemDisk::new());
    world.log_stalls = true;
    for step in 0..200 {
        world.put("key", step);
        world.now_ms += 100;
        world.turn();
        // The request timeout is 7 s. Until then the disk is only slow.
        if !(65..75).contains(&step) {
            assert_eq!(world.node.view().disk_hangs(), step > 70, "step {step}");
        }
    }
    assert!(world.answers.len() >= 130, "{} answers", world.answers.len());
    assert!(world.answers.iter().all(|(_, answer)| *answer == Err(Error::Timeout)));
    assert!(world.node.proposals.len() <= 70, "{} proposals wait", world.node.proposals.len());
}

#[test]
fn a_commit_of_the_tree_that_hangs_is_reported_once_it_holds_up_writes() {
    let mut world = World::open(MemDisk::new());
    for step in 0..100 {
        world.put("key", step);
        world.now_ms += 100;
        world.turn();
        world.sync();
    }
    assert!(world.out.commit.is_some() && !world.node.view().disk_hangs());
    world.node.config.tail_bytes = 0;
    world.turn();
    assert!(world.node.view().disk_hangs());
    world.settle();
    assert!(!world.node.view().disk_hangs());
}

/// A member whose disk has recovered must campaign soon, because it may be the only member that can
/// win.
#[test]
fn a_member_stands_for_election_soon_after_its_disk_has_hung() {
    let mut cluster = Cluster::new();
    cluster.members[1].log_stalls = true;
    cluster.members[0].put("key", 1);
    cluster.exchange(&[0, 1]);
    cluster.wait(60_000, &[1, 2]);
    assert_eq!(cluster.leader_among(&[1, 2]), None);
    let member = &mut cluster.members[1];
    member.log_stalls = false;
    member.sync();
    // The messages that the member has queued meanwhile are lost.
    cluster.exchange(&[1]);
    cluster.wait(2500, &[1, 2]);
    assert_eq!(cluster.leader_among(&[1, 2]), Some(1));
}

#[test]
fn a_follower_raises_no_alarm_for_history_that_it_has_yet_to_remove() {
    let mut cluster = Cluster::new();
    let mut recovery = recovery_of(2);
    recovery.state.quota_bytes = 200_000;
    cluster.members[2] = World::start(cluster.members[2].disk.crash(Crash::KeepAll), &recovery);
    let has_alarm =
        |c: &Cluster| c.members[2].out.notes.iter().any(|n| matches!(n, Note::QuotaExceeded));
    let write = |cluster: &mut Cluster| {
        (0..10).for_each(|_| cluster.members[0].put(&"k".repeat(3000), 0));
        cluster.wait(100, ALL);
    };
    // No commit of the B+tree ends meanwhile.
    for _ in 0..10 {
        write(&mut cluster);
        let compact =
            CompactionRequest { revision: cluster.members[0].revision(), physical: false };
        cluster.members[0].propose(
            &Header::default(),
            RequestKind::Compaction,
            &compact.encode_to_vec(),
        );
    }
    assert!(!cluster.members[2].node.state().quota().allows(1) && !has_alarm(&cluster));
    for _ in 0..30 {
        cluster.members[2].commit();
        cluster.wait(100, ALL);
    }
    (0..10).for_each(|_| write(&mut cluster));
    assert!(has_alarm(&cluster), "without a compaction its own quota counts");
}
