//! The rules of the comparison, and the digests of real states.

use std::path::Path;
use std::sync::Arc;

use etch_api::internal::{RequestKind, encode_entry};
use etch_api::pb::authpb::Permission;
use etch_api::pb::etcdserverpb as pb;
use etch_disk::backend::{Backend as _, Bolt, Options};
use etch_disk::fs::{Disk, MemDisk};
use etch_state::digest::{RowName, named_rows};
use etch_state::lease::LessorConfig;
use etch_state::{State, StateConfig};

use super::*;

fn copy_of(sender: u64) -> Option<Copied> {
    (sender != 0).then(|| Copied { index: 5, senders: [sender].into() })
}

/// A round of member 1, whose data is `a`. Each answer is a voter, its data, and the sender of its copy or 0. A voter
/// with `!` was outvoted, and one with `?` was not compared. `l` and `m` are our keys with other leases, `u` is our keys
/// with other users, and `B` is the keys of `b` with other leases.
fn round(voters: &[u64], sender: u64, answers: &[(u64, char, u64)]) -> Round {
    let answer = |&(id, data, sender): &(u64, char, u64)| {
        let (part, keys) = match data {
            'a' => (None, 'a'),
            'l' | 'm' => (Some(Part::Leases), 'a'),
            'u' => (Some(Part::Users), 'a'),
            _ => (Some(Part::Keys), data.to_ascii_lowercase()),
        };
        let compared = (data != '?').then(|| Compared {
            index: 9,
            parts: Vec::from_iter(part),
            fingerprint: data.into(),
            keys_fingerprint: Some(keys.into()),
        });
        (
            id,
            ComparisonResponse {
                compared: Vec::from_iter(compared),
                copied: copy_of(sender),
                is_outvoted: data == '!',
            },
        )
    };
    Round {
        us: 1,
        voters: voters.to_vec(),
        copied: copy_of(sender),
        answers: answers.iter().map(answer).collect(),
    }
}

const THREE: &[u64] = &[1, 2, 3];
const FIVE: &[u64] = &[1, 2, 3, 4, 5];

#[test]
fn witnesses_decide_and_copies_do_not() {
    use Verdict::*;
    for (voters, sender, answers, verdict) in [
        (&[1][..], 0, &[][..], Confirmed),
        (&[], 0, &[], Unknown),
        (THREE, 0, &[], Unknown),
        (THREE, 0, &[(2, '!', 0)], Unknown),
        (THREE, 0, &[(2, 'a', 0), (3, 'b', 0)], Confirmed),
        (THREE, 0, &[(2, 'a', 1), (3, 'b', 0)], Disputed),
        (THREE, 2, &[(2, 'a', 0), (3, 'b', 0)], Disputed),
        (THREE, 0, &[(2, 'b', 0), (3, 'b', 2)], Disputed),
        (THREE, 0, &[(2, 'b', 0), (3, 'c', 0)], Disputed),
        (THREE, 0, &[(2, 'b', 0), (3, 'b', 0)], Refuted),
        (THREE, 0, &[(2, 'b', 0), (3, 'B', 0)], Refuted),
        (THREE, 0, &[(2, 'l', 0), (3, 'l', 0)], Confirmed),
        (THREE, 0, &[(2, 'u', 0), (3, 'u', 0)], Confirmed),
        (&[1, 2], 0, &[(2, 'b', 0)], Disputed),
        (FIVE, 0, &[(2, 'b', 0), (3, 'b', 0), (4, 'b', 0)], Outvoted),
    ] {
        assert_eq!(
            round(voters, sender, answers).verdict(),
            verdict,
            "{voters:?} {sender} {answers:?}"
        );
    }
}

#[test]
fn a_copy_counts_once_it_equals_an_independent_voter_or_all() {
    for (voters, answers, counts) in [
        (&[2][..], &[(2, 'a', 0)][..], true),
        (&[2, 3], &[(2, 'a', 0), (3, 'a', 2)], true),
        (THREE, &[(2, 'a', 0)], false),
        (FIVE, &[(3, 'a', 0)], true),
        (FIVE, &[(3, 'l', 0)], true),
        (FIVE, &[(3, 'u', 0)], false),
        (FIVE, &[(2, 'a', 0), (3, 'a', 2)], false),
        (FIVE, &[(2, 'a', 3), (3, 'a', 0)], false),
    ] {
        assert_eq!(round(voters, 2, answers).clears_copy(), counts, "{voters:?} {answers:?}");
    }
    let later = Some(Copied { index: 10, senders: [2].into() });
    assert!(!Round { copied: later, ..round(THREE, 2, &[(3, 'a', 0)]) }.clears_copy());
}

#[test]
fn a_learner_waits_for_a_witness_only_where_one_answers() {
    let objects = |third: &[_], rounds| {
        let mut judge = Judge::default();
        let round = round(&[2, 3], 2, &[&[(2, 'a', 0)], third].concat());
        (0..rounds).for_each(|_| judge.take(Method::Digest, &round));
        let marker = round.copied.as_ref().filter(|_| judge.verified_copy(&round).is_none());
        judge.objection(marker).is_some()
    };
    assert!(objects(&[], 0) && !objects(&[], 1));
    assert!(objects(&[(3, '?', 0)], 29) && !objects(&[(3, '?', 0)], 30));
    assert!(objects(&[(3, 'b', 0)], 100));
    assert!(objects(&[(3, 'u', 0)], 100));
    assert!(!objects(&[(3, 'l', 0)], 1));
}

#[test]
fn only_a_majority_with_other_keys_stops_a_member() {
    let mut judge = Judge::default();
    for (answers, is_in_doubt, is_outvoted) in [
        (&[][..], false, false),
        (&[(2, 'u', 0), (3, 'u', 0)], false, false),
        (&[(2, 'b', 0)], true, false),
        (&[], true, false),
        (&[(2, 'b', 0), (3, 'a', 0)], false, false),
        (&[(2, 'b', 0), (3, 'b', 0)], true, true),
        (&[(2, 'l', 0)], false, false),
    ] {
        judge.take(Method::Digest, &round(THREE, 0, answers));
        assert_eq!(
            [judge.is_in_doubt(), judge.is_outvoted()],
            [is_in_doubt, is_outvoted],
            "{answers:?}"
        );
        assert_eq!(judge.objection(None).is_some(), is_in_doubt, "{answers:?}");
    }
}

#[test]
fn users_or_leases_that_a_majority_may_contradict_are_not_good_for_a_backup() {
    for (answers, has_majority) in [
        (&[(2, 'a', 0), (3, 'u', 0)][..], true),
        (&[(2, 'l', 0), (3, 'm', 0)], true),
        (&[(2, 'u', 0), (3, 'u', 0)], false),
        (&[(2, 'l', 0)], false),
        (&[(2, 'b', 0)], false),
    ] {
        let mut judge = Judge::default();
        judge.take(Method::Digest, &round(THREE, 0, answers));
        assert_eq!(judge.has_majority(), has_majority, "{answers:?}");
        assert!(judge.difference().is_some(), "{answers:?}");
    }
}

#[test]
fn hashkv_does_not_verify_a_copy_with_other_users() {
    let mut judge = Judge::default();
    let equal = round(&[2, 3], 2, &[(2, 'a', 0), (3, 'a', 0)]);
    judge.take(Method::Digest, &round(&[2, 3], 2, &[(2, 'a', 0), (3, 'u', 0)]));
    judge.take(Method::HashKv, &equal);
    assert!(judge.verified_copy(&equal).is_none());
    judge.take(Method::Digest, &equal);
    assert!(judge.verified_copy(&equal).is_some());
}

#[test]
fn a_member_of_etcd_settles_a_dispute_about_keys() {
    let mut judge = Judge::default();
    let digests = round(THREE, 0, &[(2, 'b', 0), (3, '?', 0)]);
    judge.take(Method::Digest, &digests);
    judge.take(Method::HashKv, &round(THREE, 0, &[(2, 'b', 0), (3, 'a', 0)]));
    judge.take(Method::Digest, &digests);
    assert_eq!((judge.is_in_doubt(), judge.uncompared()), (false, None));
    judge.take(Method::Digest, &round(THREE, 0, &[]));
    assert!(judge.uncompared().is_some(), "an old hash says nothing about now");
}

struct Replica(Arc<Bolt>, State, StateConfig);

impl Replica {
    fn new(min_ttl: i64) -> Self {
        let disk: Arc<dyn Disk> = Arc::new(MemDisk::new());
        let file = Bolt::open(disk, Path::new("/db"), Options::default()).unwrap();
        let leases = LessorConfig { min_ttl, ..LessorConfig::default() };
        let config = StateConfig { leases, ..StateConfig::default() };
        Self(file.clone(), State::open(file, &config).unwrap(), config)
    }

    fn apply(&mut self, kind: RequestKind, request: &impl prost::Message) {
        let entry = encode_entry(1, kind, &request.encode_to_vec());
        let mut done = Vec::new();
        self.1.apply([(self.1.index() + 1, 1, &entry)].into_iter(), &mut done);
        assert!(done[0].result.is_ok());
    }

    fn put(&mut self, key: usize, value: &'static str) {
        let put = pb::PutRequest {
            key: key.to_string().into(),
            value: value.into(),
            ..Default::default()
        };
        self.apply(RequestKind::Put, &put);
    }

    fn filled(min_ttl: i64, value: &'static str, ttl: i64, user: &str, password: &str) -> Self {
        let mut replica = Self::new(min_ttl);
        [(1, "old"), (2, "gone"), (1, value)].into_iter().for_each(|(k, v)| replica.put(k, v));
        replica.apply(
            RequestKind::DeleteRange,
            &pb::DeleteRangeRequest { key: "2".into(), ..Default::default() },
        );
        replica.apply(RequestKind::LeaseGrant, &pb::LeaseGrantRequest { id: 7, ttl });
        let add = pb::AuthUserAddRequest {
            name: user.into(),
            hashed_password: password.into(),
            ..Default::default()
        };
        replica.apply(RequestKind::AuthUserAdd, &add);
        replica
    }

    fn compare(&self, asks: &Self) -> Compared {
        let origin = Origin::open(Arc::new(MemDisk::new()), Path::new("/")).unwrap();
        respond(&digests_to_compare(asks.1.digests()), self.1.digests(), &origin).compared.remove(0)
    }
}

#[test]
fn digests_differ_by_data_and_not_by_flags_salts_or_restarts() {
    let mut ours = Replica::filled(2, "v", 1, "ann", "AAAA");
    ours.0.commit(&mut ours.1.take_commit().0).unwrap();
    ours.1 = State::open(ours.0.clone(), &ours.2).unwrap();
    for (theirs, parts) in [
        (Replica::filled(75, "v", 1, "ann", "BBBB"), vec![]),
        (Replica::filled(2, "w", 1, "ann", "AAAA"), vec![Part::Keys]),
        (Replica::filled(2, "v", 76, "ann", "AAAA"), vec![Part::Leases]),
        (Replica::filled(2, "v", 1, "bob", "AAAA"), vec![Part::Users]),
    ] {
        assert_eq!(theirs.compare(&ours).parts, parts);
    }
    // Members of different releases compare this fingerprint. If the value changes, the version in
    // the digest endpoint's path must change too.
    assert_eq!(ours.compare(&ours).fingerprint, 13_633_059_245_917_487_067);
}

#[test]
fn the_search_names_the_keys_that_differ_while_writes_go_on() {
    let mut ours = Replica::new(2);
    let mut theirs = Replica::new(2);
    for key in 0..10_000 {
        ours.put(key, "a");
        theirs.put(key, if key % 4000 == 17 { "b" } else { "a" });
    }
    let mut search = Search::new(ours.1.store().revision());
    (0..2000).for_each(|key| theirs.put(key, "c"));
    assert_eq!(theirs.compare(&ours).parts, [Part::Keys], "at a checkpoint");
    while !search.is_done() {
        let sums = [&ours, &theirs].map(|side| search.sum_keys(side.1.store(), &|| false).unwrap());
        search = search.ask(sums[0].clone());
        search.narrow(&search.answer(&sums[1]));
    }
    assert_eq!(search.keys(ours.1.store(), &|| false).unwrap(), [&b"17"[..], b"4017", b"8017"]);
}

#[test]
fn the_search_tells_missing_users_roles_and_leases_from_changed_ones() {
    let mut ours = Replica::filled(2, "v", 1, "ann", "AAAA");
    let mut theirs = Replica::filled(2, "v", 1, "ann", "AAAA");
    for id in 100..5000 {
        ours.apply(RequestKind::LeaseGrant, &pb::LeaseGrantRequest { id, ttl: 90 });
        let ttl = if id == 777 { 91 } else { 90 };
        theirs.apply(RequestKind::LeaseGrant, &pb::LeaseGrantRequest { id, ttl });
    }
    let add = |name: &str| pb::AuthRoleAddRequest { name: name.into() };
    theirs.apply(RequestKind::AuthRoleAdd, &add("changed"));
    for name in ["changed", "missing"] {
        let perm = Some(Permission { key: "k".into(), ..Default::default() });
        let grant = pb::AuthRoleGrantPermissionRequest { name: name.into(), perm };
        ours.apply(RequestKind::AuthRoleAdd, &add(name));
        ours.apply(RequestKind::AuthRoleGrantPermission, &grant);
    }
    let rows = |side: &Replica| named_rows(&side.1.auth().view(), side.1.lessor());
    let mut search = Search::new(0);
    while !search.is_done() {
        let sums = search.sum_names(&rows(&ours));
        search = search.ask(sums);
        search.narrow(&search.answer(&search.sum_names(&rows(&theirs))));
    }
    assert_eq!(
        search.names(rows(&ours)),
        [
            RowName::PermissionsOf("changed".into()),
            RowName::Role("missing".into()),
            RowName::Lease(777)
        ]
    );
}

#[test]
fn an_outvoted_member_stays_so_over_a_restart_until_a_majority_has_its_data() {
    let origin = Origin::open(Arc::new(MemDisk::new()), Path::new("/")).unwrap();
    let mut judge = Judge::new(false);
    for (answers, is_outvoted) in [
        (&[(2, 'b', 0), (3, 'b', 0)][..], true),
        (&[], true),
        (&[(2, 'b', 0)], true),
        (&[(2, 'a', 0)], false),
    ] {
        judge.take(Method::Digest, &round(THREE, 0, answers));
        origin.store_outvoted(|| judge.is_outvoted()).unwrap();
        judge = Judge::new(origin.was_outvoted().unwrap());
        assert_eq!([judge.is_outvoted(), judge.is_in_doubt()], [is_outvoted; 2]);
    }
}
