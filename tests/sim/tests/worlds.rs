//! Tests of the simulator: runs are deterministic, report no violations, and reach the intended
//! scenarios.

use etch_sim::params::{Options, Params};
use etch_sim::run::{fingerprint, run};
use etch_sim::stats::Stats;
use etch_sim::world::{COMMANDS, replica_cost};

fn short(seed: u64) -> Options {
    Options { load_ms: 10_000, ..Options::new(seed) }
}

/// The same seed always produces an identical history.
#[test]
fn a_seed_repeats() {
    for seed in 1..=4 {
        let one = run(&short(seed));
        let two = run(&short(seed));
        assert_eq!(one.violations, Vec::<String>::new(), "seed {seed}");
        assert!(one.history.operations.len() > 100);
        assert_eq!(one.stats, two.stats);
        assert_eq!(fingerprint(&one.history), fingerprint(&two.history), "seed {seed}");
    }
    assert_ne!(fingerprint(&run(&short(1)).history), fingerprint(&run(&short(2)).history));
}

/// Without its faults a world has none, and without its clients it is quiet.
#[test]
fn faults_and_clients_can_be_left_out() {
    let seed = (1..50).find(|seed| !run(&short(*seed)).stats.faults.is_empty());
    let options = short(seed.expect("most worlds have faults within ten seconds"));
    let calm = run(&Options { faults: Some(Vec::new()), ..options.clone() });
    assert_eq!(calm.violations, Vec::<String>::new());
    assert!(calm.stats.faults.is_empty());
    let quiet = Options { clients: Some(vec![0]), faults: Some(Vec::new()), ..options };
    let quiet = run(&quiet);
    assert_eq!(quiet.violations, Vec::<String>::new());
    assert!(quiet.history.operations.len() < calm.history.operations.len());
}

#[test]
fn mixed_worlds_show_each_difference_of_etcd() {
    let differences = [
        "etcd: answers left out",
        "etcd: batches reversed",
        "etcd: empty appends answered",
        "etcd: entries without type, data",
        "etcd: extra empty appends",
        "etcd: heartbeat counters",
        "etcd: proposals with a term",
        "etcd: read ids repeated",
    ];
    let clusters = (1..300).map(|seed| Options { members: Some(3), ..short(seed) });
    run_until_counted(clusters.filter(|options| Params::draw(options).is_mixed), &differences);
}

#[test]
fn worlds_send_every_command_of_the_server() {
    let clusters = (1..100).map(|seed| Options { members: Some(3), ..short(seed) });
    // Seed 7 hands the leadership over, which is rare in other worlds.
    let clusters = [short(7)].into_iter().chain(clusters);
    run_until_counted(clusters, &[COMMANDS, &["commands without a wake-up"]].concat());
}

#[test]
fn worlds_resize_and_measure_progress() {
    let counters = [
        "backlogs of compaction measured",
        "catch-ups measured",
        "changes behind a long job",
        "clusters shrunk to one voter",
        "proposals: forwarded again",
        "proposals: late",
        "puts written again elsewhere",
    ];
    let focused = (1..100).map(short).filter(|options| Params::draw(options).focus.is_some());
    run_until_counted(focused, &counters);
}

#[test]
fn one_two_or_all_members_can_avoid_leadership() {
    // These seeds depose the leader about once a second.
    let worlds = |count| {
        (7..200).step_by(20).map(move |seed| Options { avoiding: Some(count), ..short(seed) })
    };
    run_until_counted(worlds(1), &["handovers to avoid leadership"]);
    run_until_counted(worlds(2), &["handovers to avoid leadership"]);
    run_until_counted(worlds(usize::MAX), &["changes of leader"]);
}

#[test]
fn leaders_with_a_closed_peer_port_hand_over() {
    let worlds = (27..300).step_by(20).map(short);
    let closed = worlds.filter(|options| Params::draw(options).closed_ports > 0);
    run_until_counted(closed, &["handovers of unreachable leaders"]);
}

fn auto_join(seed: u64) -> Options {
    Options { is_auto_join: true, load_ms: 120_000, ..Options::new(seed) }
}

#[test]
fn auto_join_keeps_its_invariants() {
    for seed in 1..=50 {
        let report = run(&auto_join(seed));
        assert_eq!(report.violations, Vec::<String>::new(), "{}", report.options.command());
    }
}

#[test]
fn the_operator_discards_a_sole_voter_that_returns_after_a_later_recovery() {
    assert_eq!(run(&auto_join(802_561)).violations, Vec::<String>::new());
}

#[test]
fn watches_survive_repeated_restores_and_recoveries() {
    for seed in [5, 11, 17] {
        let report = run(&Options { load_ms: 20_000, ..auto_join(seed) });
        assert_eq!(report.violations, Vec::<String>::new(), "{}", report.options.command());
        let count = |name| report.stats.counts.get(name).copied().unwrap_or(0);
        assert!(count("snapshots restored") >= 3, "seed {seed}");
        assert!(count("clusters recovered") >= 1, "seed {seed}");
        assert!(count("watches ended by a restore or recovery") >= 4, "seed {seed}");
    }
}

#[test]
fn auto_join_worlds_repeat_and_take_every_step() {
    assert_eq!(run(&auto_join(1)).stats, run(&auto_join(1)).stats);
    let steps = [
        "clusters founded",
        "clusters recovered",
        "directories set aside",
        "founders lost beside a blank learner",
        "judged healthy",
        "mistakes: all addresses new",
        "mistakes: founder rolled back",
        "mistakes: left by an install",
        "mistakes: list cut short",
        "mistakes: volume cloned",
        "mistakes: volumes swapped",
        "lists extended",
        "lists shortened",
        "lost log ends found",
        "calls to storage that failed",
        "judged: reads after a recovery",
        "judged: events",
        "judged: leases",
    ];
    run_until_counted((100..300).map(auto_join), &steps);
}

#[test]
fn auto_join_worlds_meet_damage_everywhere() {
    let steps = [
        "damage: commits stopped",
        "damage: leaders that hand over",
        "damage: members relieved",
        "damage: members stalled",
        "damage: snapshots not sent",
        "scrubs completed",
    ];
    run_until_counted((102..300).step_by(3).map(auto_join), &steps);
}

fn archive(seed: u64) -> Options {
    Options { has_archive: true, ..auto_join(seed) }
}

#[test]
fn the_archive_keeps_its_invariants() {
    // Some archive mutants show in only one seed of about thirty.
    for seed in 1..50 {
        let report = run(&archive(seed));
        assert_eq!(report.violations, Vec::<String>::new(), "{}", report.options.command());
    }
}

#[test]
fn wrong_bases_are_neither_verified_nor_restored() {
    for seed in (50..70).chain([803_781]) {
        let report = run(&archive(seed));
        assert_eq!(report.violations, Vec::<String>::new(), "{}", report.options.command());
    }
    let steps = ["archive: suspect bases", "archive: bases confirmed by a second member"];
    run_until_counted((70..100).chain(150..200).map(archive), &steps);
}

#[test]
fn the_archive_is_right_or_says_so_after_mishaps() {
    // Pruning by the wall clock shows in only one seed of about fifty.
    for seed in 300..400 {
        let report = run(&archive(seed));
        assert_eq!(report.violations, Vec::<String>::new(), "{}", report.options.command());
    }
    let steps = ["archive: ambiguous times", "archive: holes reported", "archive: times restored"];
    run_until_counted((340..400).map(archive), &steps);
}

#[test]
fn archive_worlds_repeat_and_take_every_step() {
    assert_eq!(run(&archive(1)).stats, run(&archive(1)).stats);
    let steps = [
        "archive: clusters restored",
        "archive: prunings",
        "archive: races for a segment",
        "archive: revisions restored",
        "archive: timelines after a gap",
        "archive: timelines after a restore",
        "archive: timelines beside another cluster",
    ];
    run_until_counted((100..300).map(archive), &steps);
}

#[test]
fn replicas_serve_through_faults() {
    let with_replicas = |seed| Options { members: Some(3), replicas: Some(3), ..short(seed) };
    for seed in 1..=8 {
        let report = run(&with_replicas(seed));
        assert_eq!(report.violations, Vec::<String>::new(), "{}", report.options.command());
    }
    let steps = [
        "replicas: copies cut short",
        "replicas: links to replicas",
        "replicas: requests answered",
        "replicas: sources changed",
        "replicas: too far behind",
    ];
    run_until_counted((9..100).map(with_replicas), &steps);
}

#[test]
fn replicas_notice_recoveries_and_restores() {
    let steps = [
        "archive: clusters restored",
        "clusters recovered",
        "replicas: clusters replaced",
        "replicas: other histories found",
    ];
    let with_replicas = |seed| Options { replicas: Some(2), ..archive(seed) };
    run_until_counted((1..200).map(with_replicas), &steps);
}

#[test]
fn replicas_below_other_replicas_cost_the_voters_little() {
    let [three, tree, flat] = [(3, false), (9, true), (9, false)]
        .map(|(replicas, is_tree)| replica_cost(replicas, is_tree).sent.1);
    assert!(tree < 1.1 * three && flat > 1.5 * three, "{three}, {tree} and {flat} bytes");
}

/// Runs worlds until each of these counters has been seen.
fn run_until_counted(mut worlds: impl Iterator<Item = Options>, counters: &[&str]) {
    let mut all = Stats::default();
    while let Some(missing) =
        counters.iter().find(|name| all.counts.get(*name).is_none_or(|count| *count == 0))
    {
        let report = run(&worlds.next().expect(missing));
        assert_eq!(report.violations, Vec::<String>::new(), "{}", report.options.command());
        all.merge(&report.stats);
    }
}
