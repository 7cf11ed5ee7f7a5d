//! Tests of leases: rules one by one, and everything at random against a naive model in virtual
//! time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use etch_api::Error;
use etch_disk::backend::{Batch, Bucket};

use super::{Lessor, LessorConfig, MAX_TTL, RenewError};
use crate::watch::Wake;
use crate::watch::tests::Rng;

fn lessor() -> Arc<Lessor> {
    Lessor::new(LessorConfig::default())
}

fn grant(lessor: &Lessor, id: i64, ttl: i64) {
    lessor.grant(id, ttl, &mut Batch::new()).unwrap();
}

fn keys(lessor: &Lessor, id: i64) -> Vec<Bytes> {
    lessor.keys(id).unwrap()
}

#[derive(Default)]
struct Bell(AtomicUsize);

impl Wake for Bell {
    fn wake(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

#[test]
fn grants_are_checked_and_short_ones_raised() {
    let lessor = lessor();
    let mut batch = Batch::new();
    assert_eq!(lessor.grant(0, 10, &mut batch), Err(Error::LeaseNotFound));
    assert_eq!(lessor.grant(1, MAX_TTL + 1, &mut batch), Err(Error::LeaseTtlTooLarge));
    assert!(batch.is_empty());
    assert_eq!(lessor.grant(1, MAX_TTL, &mut batch), Ok(MAX_TTL));
    assert_eq!(lessor.grant(2, 1, &mut batch), Ok(2));
    assert_eq!(lessor.grant(3, -7, &mut batch), Ok(2));
    assert_eq!(lessor.grant(1, 10, &mut batch), Err(Error::LeaseExist));
    assert_eq!(lessor.len(), 3);
}

#[test]
fn i12535_negative_and_huge_ids_survive_the_disk() {
    let first = lessor();
    let mut batch = Batch::new();
    for id in [-1, i64::MAX, i64::MIN, 5] {
        first.grant(id, 60, &mut batch).unwrap();
    }
    first.checkpoint(5, 7, true, &mut batch);
    let second = lessor();
    for id in [-1_i64, i64::MAX, i64::MIN, 5] {
        let row = batch.last(Bucket::Lease, &id.to_be_bytes()).unwrap().unwrap();
        second.load(row).unwrap();
        second.attach_key(id, id.to_string().as_bytes());
        assert_eq!(keys(&second, id), [id.to_string()]);
        assert_eq!(second.granted_ttl(id), Some(60));
    }
    second.promote(0, 0);
    assert_eq!(second.time_to_live(5, 0), Some(6), "the checkpoint was kept");
    assert_eq!(second.time_to_live(-1, 0), Some(59));
    assert!(second.load(b"\xff\xff").is_err());
}

#[test]
fn revoking_names_the_keys_in_order_and_takes_the_row_out() {
    let lessor = lessor();
    grant(&lessor, 9, 60);
    grant(&lessor, 3, 60);
    for key in ["c", "c", "a", "b", "a"] {
        lessor.attach_key(9, key.as_bytes());
    }
    lessor.attach_key(3, b"d");
    lessor.detach_key(9, b"b");
    assert_eq!(lessor.leases(0), [9, 3], "in order of grant");
    let mut batch = Batch::new();
    assert_eq!(lessor.revoke(9, &mut batch).unwrap(), ["a", "c"]);
    assert_eq!(batch.last(Bucket::Lease, &9_i64.to_be_bytes()), Some(None));
    assert_eq!((keys(&lessor, 3), lessor.attached_keys()), (vec!["d".into()], 1));
    assert_eq!(lessor.revoke(9, &mut batch), Err(Error::LeaseNotFound));
    assert!(!lessor.exists(9));
}

#[test]
fn time_runs_on_the_leader_alone_and_starts_with_its_look_at_the_clock() {
    let lessor = lessor();
    grant(&lessor, 1, 10);
    assert_eq!(lessor.renew(1, 0), Err(RenewError::NotPrimary));
    assert!(lessor.expired(1 << 40, 10).is_empty());
    lessor.promote(5_000, 1_000);
    assert_eq!(lessor.renew(2, 5_000), Err(RenewError::NotFound));
    assert_eq!(lessor.time_to_live(1, 5_000), Some(10));
    grant(&lessor, 2, 20);
    assert_eq!(lessor.time_to_live(2, 7_000), Some(19));
    assert!(lessor.expired(15_900, 10).is_empty());
    assert_eq!(lessor.expired(16_100, 10), [1]);
    assert!(lessor.expired(16_200, 10).is_empty(), "named once");
    assert!(lessor.expired(18_900, 10).is_empty());
    assert_eq!(lessor.expired(19_200, 10), [1], "and again after the retry interval");
    assert_eq!(lessor.expired(35_800, 10), [1]);
    assert_eq!(lessor.expired(35_900, 10), [2], "its time started at 15.9 s");
    assert_eq!(lessor.time_to_live(1, 36_000), Some(0));
    lessor.demote();
    assert!(lessor.expired(1 << 40, 10).is_empty());
}

#[test]
fn i14758_an_expired_lease_is_not_renewed_but_waited_for() {
    let lessor = lessor();
    grant(&lessor, 1, 10);
    grant(&lessor, 2, 10);
    lessor.promote(0, 0);
    assert_eq!(lessor.renew(1, 9_999), Ok(10));
    assert_eq!(lessor.renew(2, 10_000), Err(RenewError::Expired));
    assert_eq!(lessor.expired(10_100, 10), [2]);
    // A renewal from a thread with an older clock must fail once the lease has expired.
    assert_eq!(lessor.renew(2, 5), Err(RenewError::Expired));
    let bell = Arc::new(Bell::default());
    assert!(lessor.wait_revoked(2, bell.clone()));
    lessor.revoke(2, &mut Batch::new()).unwrap();
    // The lease's keys are still visible, so neither waiters nor queries may learn that it is gone.
    assert_eq!(bell.0.load(Ordering::Relaxed), 0);
    assert_eq!(lessor.renew(2, 5), Err(RenewError::Expired));
    assert!(lessor.wait_revoked(2, bell.clone()));
    lessor.published();
    assert_eq!(bell.0.swap(1, Ordering::Relaxed), 2);
    assert_eq!(lessor.renew(2, 5), Err(RenewError::NotFound));
    assert!(!lessor.wait_revoked(2, bell.clone()));
    assert!(lessor.wait_revoked(1, bell.clone()));
    lessor.demote();
    assert_eq!(bell.0.load(Ordering::Relaxed), 2, "or until another one leads");
}

#[test]
fn a_lease_for_which_a_renewal_waits_is_revoked_first_and_once() {
    let lessor = lessor();
    (1..=6).for_each(|id| grant(&lessor, id, 10));
    lessor.promote(0, 0);
    assert_eq!(lessor.expired(20_000, 2), [1, 2]);
    for id in [5, 5, 1] {
        assert!(lessor.wait_revoked(id, Arc::new(Bell::default())));
    }
    assert_eq!(lessor.more_expired(20_000, 2), [5, 3]);
    assert_eq!(lessor.more_expired(20_000, 9), [4, 6]);
}

#[test]
fn a_renewal_with_an_older_clock_takes_nothing_away() {
    let lessor = lessor();
    grant(&lessor, 1, 10);
    lessor.promote(0, 0);
    lessor.renew(1, 8_000).unwrap();
    lessor.renew(1, 7_000).unwrap();
    assert!(lessor.expired(17_999, 10).is_empty());
    assert_eq!(lessor.expired(18_000, 10), [1]);
}

#[test]
fn a_lease_granted_again_is_another_one() {
    let lessor = lessor();
    lessor.promote(0, 0);
    grant(&lessor, 1, 10);
    lessor.expired(0, 10);
    lessor.revoke(1, &mut Batch::new()).unwrap();
    lessor.published();
    grant(&lessor, 1, 100);
    lessor.expired(5_000, 10);
    assert!(lessor.expired(60_000, 10).is_empty());
    assert_eq!(lessor.expired(105_000, 10), [1]);
}

#[test]
fn i9888_checkpoints_carry_the_remaining_time_to_the_next_leader() {
    let config = LessorConfig { checkpoint_interval_ms: Some(300_000), ..Default::default() };
    let lessor = Lessor::new(config);
    grant(&lessor, 1, 1000);
    grant(&lessor, 2, 100);
    lessor.promote(0, 0);
    assert!(lessor.due_checkpoints(299_900, 10).is_empty());
    assert_eq!(lessor.due_checkpoints(300_000, 10), [(1, 700)], "the short one needs none");
    let mut batch = Batch::new();
    lessor.checkpoint(1, 700, true, &mut batch);
    lessor.checkpoint(77, 5, true, &mut batch);
    assert_eq!(batch.len(), 1);
    assert_eq!(lessor.due_checkpoints(600_000, 10), [(1, 400)]);
    lessor.checkpoint(1, 400, false, &mut batch);
    assert_eq!(batch.len(), 1, "not kept where the cluster's version does not keep it");
    lessor.demote();
    lessor.promote(600_000, 0);
    assert_eq!(lessor.time_to_live(1, 600_000), Some(399));
    assert_eq!(lessor.renew(1, 600_000), Err(RenewError::Checkpointed));
    lessor.checkpoint(1, 0, true, &mut batch);
    assert_eq!(lessor.renew(1, 600_000), Ok(1000));
}

/// A checkpoint counts for all later leaders. A former leader makes none (etcd issue 14087).
#[test]
fn i13508_each_later_leader_knows_what_is_left() {
    let config = LessorConfig { checkpoint_interval_ms: Some(300_000), ..Default::default() };
    let lessor = Lessor::new(config);
    grant(&lessor, 1, 1000);
    lessor.promote(0, 0);
    lessor.checkpoint(1, 400, true, &mut Batch::new());
    for now_ms in [1_000_000, 2_000_000, 3_000_000, 4_000_000] {
        lessor.demote();
        assert!(lessor.due_checkpoints(now_ms, 10).is_empty());
        lessor.promote(now_ms, 0);
        assert_eq!(lessor.time_to_live(1, now_ms), Some(399), "at {now_ms} ms");
    }
}

/// Invariant I10: a pending checkpoint does not include a renewal, and a later leader would use it. So the renewal
/// waits, as for an applied checkpoint.
#[test]
fn a_lease_is_not_renewed_while_a_checkpoint_of_it_is_on_its_way() {
    let config = LessorConfig { checkpoint_interval_ms: Some(1000), ..Default::default() };
    let lessor = Lessor::new(config);
    let mut batch = Batch::new();
    grant(&lessor, 1, 3);
    lessor.promote(0, 0);
    assert_eq!(lessor.renew(1, 500), Ok(3));
    assert_eq!(lessor.due_checkpoints(1500, 10), [(1, 2)]);
    assert_eq!(lessor.renew(1, 1500), Err(RenewError::Checkpointed), "proposed");
    lessor.checkpoint(1, 2, true, &mut batch);
    assert_eq!(lessor.renew(1, 1500), Err(RenewError::Checkpointed), "applied");
    lessor.checkpoint(1, 0, true, &mut batch);
    assert_eq!(lessor.renew(1, 1500), Ok(3));
    // Renewals do not wait for a checkpoint that was not proposed, or was lost with its leader.
    for lost in [Lessor::forget_checkpoints, |lessor: &Lessor, _: &[(i64, i64)]| {
        lessor.demote();
        lessor.promote(2500, 0);
    }] {
        let due = lessor.due_checkpoints(2600, 10);
        assert_eq!(due, [(1, 2)]);
        lost(&lessor, &due);
        assert_eq!(lessor.renew(1, 2600), Ok(3));
        lessor.demote();
        lessor.promote(1000, 0);
    }
    // A checkpoint that would record the full TTL is skipped, and blocks no renewal.
    assert_eq!(lessor.renew(1, 2900), Ok(3));
    assert!(lessor.due_checkpoints(2000, 10).is_empty());
    assert_eq!(lessor.renew(1, 2900), Ok(3));
}

#[test]
fn a_new_leader_spreads_what_would_end_together() {
    let lessor = lessor();
    for id in 1..=4000 {
        grant(&lessor, id, 10);
    }
    lessor.promote(0, 0);
    assert!(lessor.expired(9_900, 10_000).is_empty(), "none ends before its time");
    let mut total = 0;
    for second in 0..8_usize {
        let ended = lessor.expired(10_000 + 1000 * second as u64, 10_000);
        assert!(ended.len() <= 1000, "{} in one second", ended.len());
        total += ended.len();
        for id in ended {
            lessor.revoke(id, &mut Batch::new()).unwrap();
            lessor.published();
        }
    }
    assert_eq!(total, 4000);
}

#[test]
fn many_leases_are_armed_in_steps_and_none_ends_early() {
    const LEASES: i64 = 50_000;
    let lessor = Lessor::new(LessorConfig { revoke_rate: 10_000, ..LessorConfig::default() });
    (1..=LEASES).for_each(|id| grant(&lessor, id, 10));
    lessor.promote(0, 0);
    assert!((1..LEASES as usize / 2).contains(&lessor.times_left(0).len()), "only the first step");
    while lessor.is_arming() {
        lessor.arm_step();
    }
    assert_eq!(lessor.expired(60_000, usize::MAX).len(), LEASES as usize);

    // The first term's deadlines are void, even for leases that have no new deadline yet.
    lessor.demote();
    lessor.promote(100_000, 0);
    assert!((1..=LEASES).all(|id| lessor.renew(id, 100_001) == Ok(10)));
    while lessor.is_arming() {
        lessor.arm_step();
    }
    assert!(lessor.expired(110_000, usize::MAX).is_empty());
    let mut ended = BTreeSet::new();
    for second in 111..120 {
        let before = ended.len();
        ended.extend(lessor.expired(second * 1000, usize::MAX));
        assert!(ended.len() - before <= 10_000, "{} in one second", ended.len() - before);
    }
    assert_eq!(ended.len(), LEASES as usize);
}

#[test]
fn max_bounds_one_answer_and_loses_nothing() {
    let lessor = lessor();
    for id in 1..=100 {
        grant(&lessor, id, 10);
    }
    lessor.promote(0, 0);
    let mut all = BTreeSet::new();
    for _ in 0..10 {
        let some = lessor.expired(10_000, 10);
        assert_eq!(some.len(), 10);
        all.extend(some);
    }
    assert_eq!(all.len(), 100);
}

#[test]
fn the_leases_of_a_snapshot_take_the_place_of_these() {
    let other = lessor();
    let lessor = lessor();
    grant(&lessor, 1, 10);
    lessor.attach_key(1, b"k");
    lessor.promote(0, 0);
    for id in 2..6 {
        grant(&other, id, 10);
    }
    other.attach_key(2, b"l");
    other.attach_key(3, b"m");
    lessor.replace(&other);
    assert!(lessor.len() == 4 && !lessor.exists(1) && !lessor.is_primary());
    assert_eq!((keys(&lessor, 2), lessor.attached_keys()), (vec!["l".into()], 2));
    grant(&lessor, 1, 10);
    assert_eq!(lessor.leases(0), [2, 3, 4, 5, 1], "later grants have higher numbers");
}

/// What the model knows of a lease.
struct Known {
    ttl: u64,
    /// The time of the last grant, renewal or election. The lease must live for its TTL from then.
    since: u64,
    named: Option<u64>,
    keys: BTreeSet<String>,
}

#[test]
fn at_random_no_lease_ends_early_and_none_is_forgotten() {
    for seed in 0..20 {
        let mut rng = Rng::new(seed);
        let lessor = lessor();
        let mut model: BTreeMap<i64, Known> = BTreeMap::new();
        let mut now = 1_000_000;
        lessor.promote(now, 0);
        for _ in 0..5000 {
            now += rng.below(300);
            let id = rng.below(40) as i64 - 20;
            let key = format!("k{}", rng.below(10));
            match rng.below(12) {
                0..=2 => {
                    let ttl = 2 + rng.below(60);
                    let granted = lessor.grant(id, ttl as i64, &mut Batch::new());
                    assert_eq!(granted.is_ok(), id != 0 && !model.contains_key(&id));
                    if granted.is_ok() {
                        let keys = BTreeSet::new();
                        model.insert(id, Known { ttl: ttl * 1000, since: now, named: None, keys });
                    }
                }
                3 if rng.below(3) == 0 => {
                    let revoked = lessor.revoke(id, &mut Batch::new());
                    lessor.published();
                    let known = model.remove(&id).map(|known| known.keys);
                    let revoked = revoked.ok().map(|keys| {
                        keys.iter().map(|k| String::from_utf8(k.to_vec()).unwrap()).collect()
                    });
                    assert_eq!(revoked, known);
                }
                4 => {
                    lessor.attach_key(id, key.as_bytes());
                    if let Some(known) = model.get_mut(&id) {
                        known.keys.insert(key);
                    }
                }
                5 => {
                    lessor.detach_key(id, key.as_bytes());
                    if let Some(known) = model.get_mut(&id) {
                        known.keys.remove(&key);
                        assert_eq!(lessor.key_count(id), known.keys.len());
                    }
                    let attached: usize = model.values().map(|known| known.keys.len()).sum();
                    assert_eq!(lessor.attached_keys(), attached);
                }
                6..=8 => match (lessor.renew(id, now), model.get_mut(&id)) {
                    (Ok(ttl), Some(known)) => {
                        assert_eq!((ttl as u64 * 1000, known.named), (known.ttl, None));
                        known.since = now;
                    }
                    (Err(RenewError::NotFound), None) => {}
                    (Err(RenewError::Expired), Some(known)) => {
                        assert!(known.named.is_some() || known.since + known.ttl <= now);
                    }
                    (other, known) => panic!("{other:?}, known: {}", known.is_some()),
                },
                9 if rng.below(20) == 0 => {
                    lessor.demote();
                    now += rng.below(50_000);
                    lessor.promote(now, 0);
                    for known in model.values_mut() {
                        (known.since, known.named) = (now, None);
                    }
                }
                _ => look(&lessor, &mut model, now, &mut rng),
            }
        }
        // The first check starts the TTL of new leases.
        for _ in 0..2 {
            look(&lessor, &mut model, now, &mut rng);
            now += 100_000;
        }
        look(&lessor, &mut model, now, &mut rng);
        assert!(model.values().all(|known| known.named.is_some()), "all are over by now");
    }
}

/// Looks for expired leases, and revokes some of them.
fn look(lessor: &Lessor, model: &mut BTreeMap<i64, Known>, now: u64, rng: &mut Rng) {
    for id in lessor.expired(now, 1000) {
        let known = model.get_mut(&id).expect("only what is there is named");
        assert!(known.since + known.ttl <= now, "{id} ended early");
        assert!(known.named.is_none_or(|at| at + 3000 <= now), "{id} named again too soon");
        known.named = Some(now);
        if rng.below(2) == 0 {
            lessor.revoke(id, &mut Batch::new()).unwrap();
            lessor.published();
            model.remove(&id);
        }
    }
}
