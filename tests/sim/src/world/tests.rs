//! Scripted scenarios that random simulation would need thousands of seeds to reach.

mod crowd;
mod one_way;
mod renewal_window;

use etch_api::internal::RequestKind;
use etch_disk::backend::{Backend as _, Batch, Bucket};

use super::member::Caller;
use super::*;
use crate::history::{Request, Response};
use crate::judge;
use crate::params::{Kind, SECOND};
use crate::rng::Rng;

/// Three members without faults, and without clients.
fn quiet_options() -> Options {
    Options {
        members: Some(3),
        faults: Some(Vec::new()),
        clients: Some(Vec::new()),
        load_ms: 30_000,
        ..Options::new(1)
    }
}

/// Returns a three-member simulation without faults, whose clients start only when a test sends a
/// request.
fn quiet() -> World {
    let mut world = World::new(quiet_options());
    world.params.patience = SECOND;
    world
}

impl World {
    fn run_to(&mut self, at: u64) {
        while self.now < at && self.violations.is_empty() {
            self.step();
        }
    }

    /// Asks a member, and waits until the client has an answer or gives up.
    fn ask_for(&mut self, member: usize, request: Request) -> Outcome {
        let operation = self.history.operations.len();
        self.ask(0, member, request);
        self.outcome_of(operation)
    }

    /// Proposes without a client, which would go on with requests of its own.
    fn propose_alone(&mut self, member: usize, kind: RequestKind, request: &impl prost::Message) {
        self.tell(member, Command::Propose(kind, request.encode_to_vec().into(), Caller::Keeper));
    }

    fn outcome_of(&mut self, operation: usize) -> Outcome {
        while self.open.contains_key(&operation) && self.violations.is_empty() {
            self.step();
        }
        self.history.operations[operation].outcome.clone()
    }
}

/// While the leader is paused, a new leader is elected and resets the lease's TTL. The old leader
/// resumes and gets a keep-alive before it learns of the election. If it answered locally, the
/// lease would expire early (etcd issue 12528).
#[test]
fn i12528_a_leader_that_was_replaced_while_it_stood_still_renews_nothing() {
    let mut world = quiet();
    world.run_to(5 * SECOND);
    let old = world.leader().expect("there is one by now");
    let id = 1 << 40;
    let grant = pb::LeaseGrantRequest { id, ttl: 10 };
    let granted = world.ask_for(old, Request::LeaseGrant(grant));
    assert!(matches!(granted, Outcome::Ok(_)), "{granted:?}");
    // Make the client forget the lease, so that its random requests do not revoke it.
    world.clients[0].leases.clear();
    let goes_on = world.now + 7 * SECOND;
    world.members[old].paused_until = goes_on;
    world.run_to(goes_on - 100 * MS);
    let new = world.leader().expect("the others have elected one");
    assert_ne!(new, old);
    let renew = Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id });
    world.members[old].paused_until = 0;
    let operation = world.open(0, old, renew);
    world.arrive(operation);
    let renewed = world.outcome_of(operation);
    // The new leader has renewed the lease.
    assert!(matches!(renewed, Outcome::Ok(Response::LeaseKeepAlive(_))), "{renewed:?}");
    // The lease must last for the TTL that the client was promised.
    world.run_to(world.now + 9 * SECOND);
    let ask = pb::LeaseTimeToLiveRequest { id, keys: false };
    let life = world.ask_for(new, Request::LeaseTimeToLive(ask));
    let lives = matches!(&life, Outcome::Ok(Response::LeaseTimeToLive(life)) if life.ttl >= 0);
    assert!(lives, "{life:?}");
    while !world.done && world.violations.is_empty() {
        world.step();
    }
    let outcomes = world.finish();
    assert_eq!(outcomes.violations, Vec::<String>::new());
    judge::check(&outcomes.history).expect("no rule is broken");
}

/// One of five is down: a member is added and gets its vote, one that is up is removed, and then the leader. Each time a
/// majority is there, before the change and after it (etcd issues 10114, 10738).
#[test]
fn i10114_members_change_while_one_of_five_is_down() {
    let mut world = World::new(Options { members: Some(5), ..quiet_options() });
    (world.params.patience, world.params.members_change) = (SECOND, true);
    world.run_to(5 * SECOND);
    let leader = world.leader().expect("there is one by now");
    let down = (leader + 1) % 5;
    world.end_process(down);
    for (change, members) in [("add", 6), ("remove a follower", 5), ("remove the leader", 4)] {
        let leader = world.leader().expect("there is a majority");
        if change == "add" {
            assert!(world.change_members(Kind::AddMember, &mut Rng::new(1, 0)));
        } else {
            let is_follower = |member: &usize| ![leader, down].contains(member);
            let follower = world.live().into_iter().find(is_follower);
            let remove = if change == "remove the leader" { Some(leader) } else { follower };
            world.job = Some(Job {
                remove,
                add: None,
                as_learner: false,
                is_removal_applied: false,
                has_led: remove == Some(leader),
            });
            world.after(0, Event::Operate);
        }
        while world.job.is_some() && world.violations.is_empty() {
            world.step();
        }
        assert_eq!(world.violations, Vec::<String>::new(), "{change}");
        assert!(!world.healed, "{change}: it takes too long");
        assert_eq!(world.live().len(), members, "{change}");
    }
    assert!(world.members[down].process.is_none());
    world.plan_start(down);
    while !world.done && world.violations.is_empty() {
        world.step();
    }
    let outcomes = world.finish();
    assert_eq!(outcomes.violations, Vec::<String>::new());
    judge::check(&outcomes.history).expect("no rule is broken");
}

/// A slow watcher with a long backlog is not a liveness violation while it receives events, but
/// becomes one when the events stop. Seed 8231 was a false positive.
#[test]
fn a_watch_that_is_still_told_events_is_not_late() {
    let mut options = quiet_options();
    // Only the first watching client.
    options.clients = Some(vec![Params::draw(&options).clients + 1]);
    let mut world = World::new(options);
    // A window of 0 keeps the stream from ever draining.
    world.params.stream_window = 0;
    world.run_to(30 * SECOND);
    let healed = world.now;
    while world.now < healed + 120 * SECOND && world.violations.is_empty() {
        world.last_event = world.now;
        world.step();
    }
    assert_eq!(world.violations, Vec::<String>::new());
    assert!(!world.done, "a watch waits");
    let last = world.last_event;
    while !world.done && world.violations.is_empty() {
        world.step();
    }
    assert!(world.violations.concat().contains("a watch has something to say"));
    let waited = (world.now - last) / SECOND;
    assert!((40..50).contains(&waited), "it was late after {waited} s");
}

/// Seed 4266 wrongly reported a liveness violation while a full store was being compacted.
#[test]
fn a_full_store_is_not_late_while_it_is_compacted() {
    let mut world = quiet();
    (world.params.state.quota_bytes, world.params.has_users) = (128 << 10, false);
    (world.params.node.compaction_batch, world.params.node.compaction_pause_ms) = (1, 200);
    world.run_to(29 * SECOND);
    let leader = world.leader().expect("there is one by now");
    let put = pb::PutRequest { key: "k".into(), value: vec![0; 1000].into(), ..Default::default() };
    (0..400).for_each(|_| world.propose_alone(leader, RequestKind::Put, &put));
    while !world.done && world.violations.is_empty() {
        world.step();
    }
    assert_eq!(world.violations, Vec::<String>::new());
    assert!(world.now > 75 * SECOND, "there was room in time, at {} s", world.now / SECOND);
}

/// Two leaders can send their databases at one index (seed 6303).
#[test]
fn a_second_copy_of_a_snapshot_does_not_disturb_its_installation() {
    let mut world = quiet();
    (world.params.node.catchup_entries, world.params.has_users) = (1, false);
    world.run_to(5 * SECOND);
    let leader = world.leader().expect("there is one by now");
    let behind = (leader + 1) % 3;
    world.end_process(behind);
    let put = pb::PutRequest { key: "k".into(), ..Default::default() };
    (0..100).for_each(|_| world.propose_alone(leader, RequestKind::Put, &put));
    world.run_to(10 * SECOND);
    world.stats = Stats::default();
    world.plan_start(behind);
    let mut copy = None;
    while !world.stats.counts.contains_key("snapshots taken") {
        assert!(!world.healed, "no snapshot is sent");
        let receiving = world.members[behind].process.as_ref().and_then(|p| p.receiving.as_ref());
        copy = receiving.map(|receiving| receiving.arrived.clone());
        world.step();
    }
    // Hang the disk, so that the duplicate arrives before the first snapshot's WAL record is
    // synced.
    world.members[behind].disk_hangs_until = world.now + SECOND;
    world.snapshot_arrives(behind, copy.expect("it was being received"));
    (0..4).for_each(|_| world.receive(behind));
    world.run_to(world.now + 3 * SECOND);
    assert_eq!(world.violations, Vec::<String>::new());
    assert_eq!(world.stats.counts["snapshots installed"], 1);
}

/// A quiet world with frequent corruption checks and one key, at revision 2; and its leader.
fn checked() -> (World, usize) {
    let mut world = World::new(Options { load_ms: 60_000, ..quiet_options() });
    (world.params.check_every, world.params.has_users) = (Some(100 * MS), false);
    world.run_to(5 * SECOND);
    let leader = world.leader().expect("there is one by now");
    let put = pb::PutRequest { key: "probe".into(), value: "a".into(), ..Default::default() };
    world.propose_alone(leader, RequestKind::Put, &put);
    world.run_to(8 * SECOND);
    assert_eq!(world.violations, Vec::<String>::new());
    (world, leader)
}

/// Changes the first value in a member's file, with valid checksums, and restarts the member.
fn forge(world: &mut World, wrong: usize) {
    world.eras[0].is_forged = true;
    let backend = world.members[wrong].process.as_ref().unwrap().committer.backend.clone();
    let mut batch = Batch::new();
    {
        let snapshot = backend.snapshot();
        let mut cursor = snapshot.cursor(Bucket::Key).unwrap();
        let (revision, stored) = cursor.next().unwrap().expect("the put is committed");
        let falsified = [stored.strip_suffix(b"a").unwrap(), b"b"].concat();
        batch.put(Bucket::Key, revision, falsified.into());
    }
    backend.commit(&mut batch).unwrap();
    drop(backend);
    world.kill(wrong);
}

/// One member has forged data, and a second member receives its snapshot while the third is down.
/// Then all restart.
#[test]
fn a_wrong_member_and_its_copy_do_not_outvote_the_intact_one() {
    let (mut world, wrong) = checked();
    let copy = (wrong + 1) % 3;
    let intact = (wrong + 2) % 3;
    (world.params.check_every, world.params.node.catchup_entries) = (None, 1);
    let findings = |world: &World| {
        [wrong, copy, intact].map(|member| {
            let judge = &world.members[member].process.as_ref().unwrap().judge;
            (judge.is_in_doubt(), judge.is_outvoted(), judge.is_refuted())
        })
    };
    forge(&mut world, wrong);
    world.run_to(20 * SECOND);
    assert_eq!(
        findings(&world),
        [(true, true, true), (false, false, false), (false, false, false)]
    );

    world.end_process(copy);
    world.run_to(25 * SECOND);
    let put = pb::PutRequest { key: "k".into(), ..Default::default() };
    (0..100).for_each(|_| world.propose_alone(wrong, RequestKind::Put, &put));
    world.run_to(30 * SECOND);
    world.end_process(intact);
    world.params.node.catchup_entries = 1000;
    world.plan_start(copy);
    world.run_to(40 * SECOND);
    assert!(world.members[copy].process.as_ref().unwrap().origin.get().is_some());
    world.kill(copy);
    world.kill(wrong);
    world.plan_start(intact);
    world.run_to(55 * SECOND);
    assert_eq!(world.violations, Vec::<String>::new());
    // No majority is known, so all serve, and none may be promoted or archived.
    assert_eq!(findings(&world), [(true, false, false); 3]);
}

#[test]
fn each_corruption_check_finds_a_member_whose_value_differs() {
    let (mut world, leader) = checked();
    let wrong = (leader + 1) % 3;
    forge(&mut world, wrong);
    let expect = |world: &mut World, alarm: String| {
        while !world.violations.last().is_some_and(|last| last.contains(&alarm)) {
            assert!(!world.healed, "no `{alarm}` in {:?}", world.violations);
            world.step();
        }
    };
    let id = world.members[wrong].row.id;
    expect(&mut world, format!("at a start: member {wrong} finds"));
    expect(&mut world, format!("periodic: member {leader} finds that [{id}] differ"));
    let compact = pb::CompactionRequest { revision: 2, physical: false };
    world.propose_alone(leader, RequestKind::Compaction, &compact);
    expect(&mut world, format!("compactions: member {leader} finds that [{id}] differ"));
}

/// Without live keys, the hash changes whenever a member commits the deletes of a compaction.
#[test]
fn i16047_a_compaction_of_a_store_without_keys_raises_no_alarm() {
    let (mut world, leader) = checked();
    let put = pb::PutRequest { key: "probe".into(), value: "b".into(), ..Default::default() };
    let delete = pb::DeleteRangeRequest { key: "probe".into(), ..Default::default() };
    world.propose_alone(leader, RequestKind::Put, &put);
    world.propose_alone(leader, RequestKind::DeleteRange, &delete);
    world.members[(leader + 1) % 3].disk_slow_until = 20 * SECOND;
    world.params.delays.commit = 20 * MS;
    let compact = pb::CompactionRequest { revision: 3, physical: false };
    world.propose_alone(leader, RequestKind::Compaction, &compact);
    let checks = |world: &World| world.stats.counts["corruption checks: periodic"];
    let before = checks(&world);
    world.run_to(20 * SECOND);
    assert_eq!(world.violations, Vec::<String>::new());
    assert!(checks(&world) > before);
}

/// From the third leader change on, the new leader has been restarted and knows the lease checkpoint only from its
/// files.
#[test]
fn i17132_a_lease_keeps_its_checkpoint_while_one_leader_after_the_other_is_killed() {
    let mut world = World::new(Options { load_ms: 60_000, ..quiet_options() });
    world.params.patience = SECOND;
    world.params.state.leases.checkpoint_interval_ms = Some(20_000);
    world.run_to(5 * SECOND);
    let mut leader = world.leader().expect("there is one by now");
    let id = 1 << 40;
    let grant = Request::LeaseGrant(pb::LeaseGrantRequest { id, ttl: 600 });
    assert!(matches!(world.ask_for(leader, grant), Outcome::Ok(_)));
    world.clients[0].leases.clear();
    world.run_to(28 * SECOND);
    for change in 1..=5 {
        world.kill(leader);
        world.run_to(world.now + 4 * SECOND);
        leader = world.leader().expect("the others have elected one");
        let ask = Request::LeaseTimeToLive(pb::LeaseTimeToLiveRequest { id, keys: false });
        let life = world.ask_for(leader, ask);
        let Outcome::Ok(Response::LeaseTimeToLive(life)) = life else { panic!("{life:?}") };
        assert!((570..=582).contains(&life.ttl), "{} s after change {change}", life.ttl);
    }
}

impl World {
    fn terms(&self) -> Vec<u64> {
        self.members.iter().flat_map(|m| &m.process).map(|process| process.view.term()).collect()
    }
}

#[test]
fn a_long_apply_costs_neither_the_leader_nor_a_lease() {
    let mut world = quiet();
    world.network.heal();
    world.run_to(5 * SECOND);
    let leader = world.leader().expect("there is one by now");
    let terms = world.terms();
    let id = 1 << 40;
    world.propose_alone(leader, RequestKind::LeaseGrant, &pb::LeaseGrantRequest { id, ttl: 3 });
    world.run_to(6 * SECOND);
    // No client goes on with requests of its own.
    world.healed = true;
    world.apply_stalls_until = 16 * SECOND;
    let put = pb::PutRequest { key: "slow".into(), value: "v".into(), ..Default::default() };
    world.propose_alone(leader, RequestKind::Put, &put);
    for second in 7..18 {
        world.run_to(second * SECOND);
        let renew = Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id });
        let renewed = world.ask_for(second as usize % 3, renew);
        let lives = matches!(&renewed, Outcome::Ok(Response::LeaseKeepAlive(r)) if r.ttl > 0);
        assert!(lives, "at {second} s: {renewed:?}");
    }
    assert_eq!((world.terms(), world.violations), (terms, Vec::new()));
}

#[test]
fn while_all_disks_are_slow_writes_pass_and_a_lost_leader_is_replaced() {
    let mut world = World::new(Options { load_ms: 300_000, ..quiet_options() });
    world.network.heal();
    world.run_to(5 * SECOND);
    let leader = world.leader().expect("there is one by now");
    let terms = world.terms();
    (world.healed, world.all_disks_slow_until) = (true, u64::MAX);
    world.params.patience = world.params.node.request_timeout_ms * MS;
    let write = |world: &mut World, member: usize| {
        let value = format!("at {}", world.now).into();
        let put = pb::PutRequest { key: "key".into(), value, ..Default::default() };
        let outcome = world.ask_for(member % 3, Request::Put(put));
        assert!(matches!(outcome, Outcome::Ok(_)), "at {} ms: {outcome:?}", world.now / MS);
    };
    (0..6).for_each(|member| write(&mut world, member));
    assert_eq!(world.terms(), terms);
    world.end_process(leader);
    // A sync takes longer than the spread of the election timeouts, so the vote may split once.
    let deadline = world.now + 20 * SECOND;
    while world.leader().is_none() && world.now < deadline {
        world.step();
    }
    write(&mut world, leader + 1);
    assert_eq!(world.violations, Vec::<String>::new());
}

/// `--force-new-cluster` keeps the cluster ID. If the remaining member lacks entries, the new cluster reuses their raft
/// indexes, so replicas that have the lost entries must discard their data.
#[test]
fn replicas_keep_their_data_after_a_forced_new_cluster_unless_it_has_lost_entries() {
    for (lost, new) in [(0, 10), (5, 10), (20, 0)] {
        let mut world = World::new(Options { replicas: Some(2), ..quiet_options() });
        (world.params.node.catchup_entries, world.params.node.snapshot_count) = (100, 100);
        let write = |world: &mut World, count| {
            world.run_to(world.now + 3 * SECOND);
            let leader = world.leader().expect("there is one by now");
            let put = pb::PutRequest { key: "key".into(), ..Default::default() };
            (0..count).for_each(|_| world.propose_alone(leader, RequestKind::Put, &put));
            world.run_to(world.now + 2 * SECOND);
        };
        write(&mut world, 3);
        let last = if world.leader() == Some(2) { 1 } else { 2 };
        let applied = world.record(last).last();
        world.end_process(last);
        write(&mut world, lost);
        (0..3).filter(|member| *member != last).for_each(|member| world.retire(member));
        if lost > 0 {
            world.eras.push(Era { record: record::Record::after(applied), ..Era::default() });
            world.members[last].era = 1;
        }
        world.members[last].is_forced = true;
        world.plan_start(last);
        (3..5).for_each(|replica| world.members[replica].paused_until = world.now + 4 * SECOND);
        write(&mut world, new);
        world.run_to(world.now + 6 * SECOND);
        assert_eq!(world.violations, Vec::<String>::new());
        let digest = |member| world.running(member).map(|p| p.node.state().digests().latest());
        assert_eq!([digest(3), digest(4)], [digest(last); 2]);
        assert_eq!(world.stats.counts["replicas: copies"], if lost > 0 { 4 } else { 2 });
    }
}
