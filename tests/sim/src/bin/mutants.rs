//! Switches on one mutant after the other, and checks that the simulator finds it: the first part of `cargo xtask
//! mutants`. It also lists the mutants that are left to tests. Not here: the list of all mutants
//! (`etch_mutant`), and running those tests (`xtask`).

#![forbid(unsafe_code)]

use std::env;
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use anyhow::{anyhow, bail};
use etch_mutant::Mutant;
use etch_sim::params::Options;
use etch_sim::run::{Report, run};

const HELP: &str = "\
cargo xtask mutants [OPTIONS]

Puts old bugs back, one after another, and shows how many seeds of the simulated world see each. Fails if one is
not seen, or if the canary is not seen by every seed.

  --only NAME  this bug alone
  --seed S     this seed alone, with all that is wrong
  --seeds N    how many seeds at the most for a bug (300)
  --least N    how many at the least (6)
  --ms MS      virtual time of load and faults in each world (15000)
  --tests      print the bugs that are left to tests: name, package, filter
";

/// Mutants that the simulator finds rarely or never, each with the package and the filter of a test that must fail.
const BY_TESTS: &[(Mutant, &str, &str)] = &[
    (Mutant::StalePermissions, "etch-state", "auth"),
    (Mutant::LeaseKeysUnchecked, "etch-state", "auth"),
    (Mutant::TxnPutUnchecked, "etch-state", "auth"),
    (Mutant::OpenWatchUnchecked, "etch-state", "auth"),
    (Mutant::NestedTxnUnchecked, "etch-state", "auth"),
    // Simulated members, like the server, serve only after an entry of their own is applied.
    (Mutant::ReadBeforeReplay, "etch-raft-node", "r105"),
    // In the simulator, another check usually detects the same corruption first.
    (Mutant::ReadUnchecked, "etch-disk", "checksums"),
    (Mutant::StartUnchecked, "etch-disk", "checksums"),
    (Mutant::CommitUnchecked, "etch-disk", "checksums"),
    (Mutant::SendUnchecked, "etch-disk", "checksums"),
    // The simulator finds these rarely.
    (Mutant::FailedWatchCancelsZero, "etch-sim", "i14562"),
    (Mutant::ExpiredLeaseRenewed, "etch-sim", "i20590"),
    (Mutant::DuplicateEvents, "etch-sim", "i15248"),
    (Mutant::UnmarkedFragments, "etch-sim", "i9291"),
    (Mutant::EmptyHashCompared, "etch-sim", "i16047"),
    (Mutant::DeposedLeaderRevokes, "etch-raft-node", "i15247"),
    // Few seeds have a snapshot at the right moment, or a late response to a read.
    (Mutant::OldTailAfterInstall, "etch-state", "i13922"),
    (Mutant::SnapshotRewindsWatches, "etch-state", "i15271"),
    (Mutant::ReceivedDatabaseRemoved, "etch-raft-node", "i18055"),
    (Mutant::ReadIdReused, "etch-raft-node", "i20418"),
    // The race of `NewLeaderReadsEarly` is too short to hit. `ReadIndexNotRetried` only delays
    // readers.
    (Mutant::NewLeaderReadsEarly, "etch-raft-node", "i7331"),
    (Mutant::ReadIndexNotRetried, "etch-raft-node", "i9566"),
    // Needs a renewal just when a leader resumes after a pause of seconds.
    (Mutant::DeposedLeaderRenews, "etch-sim", "i12528"),
    // These need a renewal within 300 ms after a change of leader or a revocation.
    (Mutant::RenewalWindowTooLong, "etch-sim", "renewal_window::"),
    (Mutant::RenewalWindowFromResponse, "etch-sim", "renewal_window::"),
    (Mutant::RenewalWindowWithoutMajority, "etch-sim", "renewal_window::"),
    (Mutant::RenewalWindowOutlivesTerm, "etch-sim", "renewal_window::"),
    (Mutant::RenewalWindowBeforeApply, "etch-sim", "renewal_window::"),
    (Mutant::RenewalWindowForAnyLease, "etch-sim", "renewal_window::"),
    (Mutant::SuccessorAddsNoTime, "etch-sim", "renewal_window::"),
    // These need thousands of watchers.
    (Mutant::CatchUpWithoutTurns, "etch-sim", "a_renewal_waits_for_bounded_work"),
    (Mutant::AllStreamsWokenAtOnce, "etch-sim", "a_renewal_waits_for_bounded_work"),
    // These tests crash at every step.
    (Mutant::UnsyncedDefragStep, "etch-sim", "i14685"),
    (Mutant::LeftoverFileKept, "etch-sim", "i11613"),
    // The zeros written after each WAL append usually overwrite a torn tail.
    (Mutant::TornTailKept, "etch-disk", "i5230"),
    (Mutant::ShortRecordIsFatal, "etch-sim", "i5230"),
    (Mutant::RevisionFalls, "etch-sim", "i17780"),
    (Mutant::UnsyncedSnapshotFile, "etch-sim", "every_sequence_of_three_operations"),
    // This needs a member that applies entries before its own sync.
    (Mutant::TreeAheadOfLog, "etch-raft-node", "its_file_waits_for_its_log"),
    // Found by one seed in a thousand, or fewer.
    (Mutant::UnsyncedLogAtStart, "etch-disk", "what_only_the_kernel_holds"),
    (Mutant::UnsyncedRootAtStart, "etch-disk", "a_root_that_only_the_kernel_holds"),
    (Mutant::RenewalIgnoresCheckpoint, "etch-state", "a_lease_is_not_renewed"),
    // These need members whose data differs.
    (Mutant::CopyIsWitness, "etch-sim", "a_wrong_member_and_its_copy"),
    (Mutant::SenderConfirmsCopy, "etch-sim", "a_wrong_member_and_its_copy"),
    (Mutant::CopyForgotten, "etch-sim", "a_wrong_member_and_its_copy"),
    (Mutant::DisputeRefusesClients, "etch-sim", "a_wrong_member_and_its_copy"),
    (Mutant::LeasesOutvote, "etch-raft-node", "comparison::"),
    (Mutant::DigestWithoutUsers, "etch-raft-node", "comparison::"),
    (Mutant::DigestWithoutLeases, "etch-raft-node", "comparison::"),
    (Mutant::CopyVotesUncompared, "etch-raft-node", "comparison::"),
    (Mutant::MajorityReplaces, "etch-raft-node", "comparison::"),
    (Mutant::SilencePasses, "etch-raft-node", "comparison::"),
    (Mutant::LeaderIsRight, "etch-raft-node", "blames_the_minority"),
    // This mutant only breaks liveness, which the simulator cannot require while other faults are
    // active.
    (Mutant::SlowSyncBreaksElections, "etch-sim", "all_disks_are_slow"),
    // The simulated members stall together, and this needs a leader that is behind its followers.
    (Mutant::RevokedLeaseRenewed, "etch-raft-node", "a_renewal_waits_only"),
    // It needs a compaction on another thread within one step of a read.
    (Mutant::ReadRestartsForever, "etch-state", "a_read_that_has_begun_ends"),
    // Only some worlds have replicas, and none checks the memory for them or the age of their proposals.
    (Mutant::ReplicaReadsUnconfirmed, "etch-sim", "replicas_serve_through"),
    (Mutant::ResumedByIndexAndTerm, "etch-raft-node", "replicas::"),
    (Mutant::LateReplicaProposal, "etch-raft-node", "replicas::"),
    (Mutant::UnboundedFeed, "etch-raft-node", "replicas::"),
    // These only make callers wait for their timeout, which the simulator allows during faults.
    (Mutant::LostProposalWaits, "etch-raft-node", "lost_proposals::"),
    (Mutant::BoundForOldRelease, "etch-raft-node", "lost_proposals::"),
    // Needs a call that ends between an election and the first entry of the new term.
    (Mutant::EndedProposalRepeated, "etch-raft-node", "lost_proposals::"),
    // The simulator finds these only in some of the worlds whose leader is often deposed.
    (Mutant::HangUpIgnored, "etch-raft-node", "lost_proposals::"),
    (Mutant::LostProposalOvertaken, "etch-raft-node", "lost_proposals::"),
    (Mutant::OvertakenProposalRepeated, "etch-raft-node", "lost_proposals::"),
    // These need the worlds with `--auto-join`.
    (Mutant::FoundsBesideSilent, "etch-sim", "auto_join_keeps"),
    (Mutant::OldIdTakenOver, "etch-sim", "auto_join_keeps"),
    (Mutant::RecoversFromLaggard, "etch-cluster", "recovery_prefers_the_newer_term"),
    (Mutant::RaiseIgnoresEarlierRestores, "etch-sim", "watches_survive_repeated"),
    (Mutant::SilentVoterRemoved, "etch-sim", "auto_join_keeps"),
    (Mutant::ForeignDirectoryUsed, "etch-sim", "auto_join_keeps"),
    (Mutant::SoleVoterStartsUnchecked, "etch-sim", "auto_join_keeps"),
    (Mutant::MovedMemberNotDialed, "etch-sim", "auto_join_keeps"),
    (Mutant::ShortListActsAtOnce, "etch-sim", "auto_join_keeps"),
    (Mutant::OldSelfKept, "etch-sim", "auto_join_keeps"),
    (Mutant::SetAsideEarly, "etch-sim", "auto_join_keeps"),
    (Mutant::DamageNotRepaired, "etch-sim", "auto_join_keeps"),
    (Mutant::UnreadableEntrySkipped, "etch-state", "damage"),
    (Mutant::MissingRowIgnored, "etch-state", "damage"),
    (Mutant::LastCopyGivenUp, "etch-cluster", "damage"),
    (Mutant::RecoversFromDamaged, "etch-cluster", "damage"),
    // These need the worlds with an archive.
    (Mutant::UncommittedEntryArchived, "etch-disk", "until_its_own_record_is_written"),
    (Mutant::TimelineByClusterId, "etch-sim", "the_archive_keeps"),
    (Mutant::BaseBeforeItsEntries, "etch-sim", "the_archive_keeps"),
    (Mutant::ClockJumpIgnored, "etch-sim", "after_mishaps"),
    (Mutant::PrunedByWallClock, "etch-sim", "after_mishaps"),
    (Mutant::ForkDecidedByClock, "etch-sim", "after_mishaps"),
    (Mutant::DescriptionDecides, "etch-sim", "after_mishaps"),
    (Mutant::OldHoleUnnoticed, "etch-sim", "after_mishaps"),
    (Mutant::SlowUploaderKept, "etch-sim", "after_mishaps"),
    (Mutant::VerifiedBasePruned, "etch-sim", "the_archive_keeps"),
    (Mutant::BaseVerifiedByItself, "etch-sim", "wrong_bases"),
    (Mutant::BaseConfirmedByItsMember, "etch-sim", "wrong_bases"),
    (Mutant::SuspectBaseRestored, "etch-sim", "wrong_bases"),
    (Mutant::LogOfGoodBasePruned, "etch-sim", "wrong_bases"),
];

struct Arguments {
    only: Option<Mutant>,
    seed: Option<u64>,
    most: u64,
    least: u64,
    ms: u64,
    tests: bool,
}

/// The result for one mutant.
struct Row {
    mutant: Mutant,
    seeds: u64,
    caught: u64,
    /// The first seed that detected the mutant, and that seed's first violation.
    first: Option<(u64, String)>,
    /// Seeds that also fail with the mutant switched off, and so do not count as detections.
    unsound: Vec<u64>,
}

fn main() -> ExitCode {
    let arguments = match parse(env::args().skip(1)) {
        Ok(Some(arguments)) => arguments,
        Ok(None) => {
            print!("{HELP}");
            return ExitCode::SUCCESS;
        }
        Err(why) => {
            eprintln!("mutants: {why}\n\n{HELP}");
            return ExitCode::FAILURE;
        }
    };
    if arguments.tests {
        for (mutant, package, filter) in BY_TESTS {
            println!("{} {package} {filter}", mutant.name());
        }
        return ExitCode::SUCCESS;
    }
    match (arguments.only, arguments.seed) {
        (Some(mutant), Some(seed)) => one(mutant, seed, arguments.ms),
        _ => all(&arguments),
    }
}

fn parse(mut words: impl Iterator<Item = String>) -> anyhow::Result<Option<Arguments>> {
    let mut out =
        Arguments { only: None, seed: None, most: 300, least: 6, ms: 15_000, tests: false };
    while let Some(word) = words.next() {
        let mut value = || words.next().ok_or_else(|| anyhow!("{word} wants a value"));
        match word.as_str() {
            "--only" => out.only = Some(named(&value()?)?),
            "--seed" => out.seed = Some(number(&value()?)?),
            "--seeds" => out.most = number(&value()?)?,
            "--least" => out.least = number(&value()?)?,
            "--ms" => out.ms = number(&value()?)?,
            "--tests" => out.tests = true,
            "--help" | "-h" => return Ok(None),
            other => bail!("unknown option `{other}`"),
        }
    }
    Ok(Some(out))
}

fn number(text: &str) -> anyhow::Result<u64> {
    text.parse().map_err(|_| anyhow!("`{text}` is not a number"))
}

fn named(text: &str) -> anyhow::Result<Mutant> {
    let named = Mutant::ALL.iter().find(|mutant| mutant.name() == text);
    named.copied().ok_or_else(|| anyhow!("no bug is called `{text}`"))
}

/// Runs one seed, with or without the mutant.
fn world(bug: Mutant, put_back: bool, seed: u64, ms: u64) -> Report {
    etch_mutant::set(put_back.then_some(bug));
    let report = run(&Options { load_ms: ms, ..Options::new(seed) });
    etch_mutant::set(None);
    report
}

fn one(mutant: Mutant, seed: u64, ms: u64) -> ExitCode {
    let report = world(mutant, true, seed, ms);
    println!("{}: {}", mutant.name(), mutant.what());
    for violation in &report.violations {
        println!("  {violation}");
    }
    if report.violations.is_empty() {
        println!("  seed {seed} does not see it");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

/// Runs the simulator's mutants on all cores. The switch is thread-local.
fn all(arguments: &Arguments) -> ExitCode {
    let began = Instant::now();
    let left = |mutant: &&Mutant| {
        !mutant.is_race() && !BY_TESTS.iter().any(|(other, ..)| other == *mutant)
    };
    let todo: Vec<Mutant> = match arguments.only {
        Some(mutant) => vec![mutant],
        None => Mutant::ALL.iter().filter(left).copied().collect(),
    };
    let next = AtomicUsize::new(0);
    let rows = Mutex::new(Vec::new());
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while let Some(mutant) = todo.get(next.fetch_add(1, Ordering::Relaxed)) {
                    let row = row(*mutant, arguments);
                    print(&row, arguments.ms);
                    rows.lock().expect("no thread panics with it").push(row);
                }
            });
        }
    });
    let rows = rows.into_inner().expect("no thread panics with it");
    let missed: Vec<&str> =
        rows.iter().filter(|row| row.caught == 0).map(|row| row.mutant.name()).collect();
    let blind = rows.iter().any(|row| row.mutant == Mutant::Canary && row.caught < row.seeds);
    println!(
        "\n{} bugs put back, {} seen, in {:.0} s",
        rows.len(),
        rows.len() - missed.len(),
        began.elapsed().as_secs_f64()
    );
    if blind {
        println!("a seed did not see the canary: the judges are blind");
    }
    if !missed.is_empty() {
        println!("not seen: {}", missed.join(", "));
    }
    if missed.is_empty() && !blind && !rows.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// Runs seeds until the mutant is detected and at least `--least` seeds have run. The first
/// detection counts only if its seed passes without the mutant.
fn row(mutant: Mutant, arguments: &Arguments) -> Row {
    let mut row = Row { mutant, seeds: 0, caught: 0, first: None, unsound: Vec::new() };
    for seed in 1..=arguments.most {
        if row.seeds >= arguments.least && row.caught > 0 {
            break;
        }
        row.seeds += 1;
        let report = world(mutant, true, seed, arguments.ms);
        let Some(said) = report.violations.first() else { continue };
        if row.first.is_none() {
            if !world(mutant, false, seed, arguments.ms).violations.is_empty() {
                row.unsound.push(seed);
                continue;
            }
            row.first = Some((seed, said.clone()));
        }
        row.caught += 1;
    }
    row
}

fn print(row: &Row, ms: u64) {
    let name = row.mutant.name();
    let mut lines = format!("{name}: {}\n", row.mutant.what());
    match &row.first {
        Some((seed, said)) => {
            let said: String = said.chars().take(110).collect();
            lines.push_str(&format!(
                "  seen in {} of {} seeds, first in {seed}: {said}\n  cargo xtask mutants --only {name} --seed {seed} --ms {ms}\n",
                row.caught, row.seeds
            ));
        }
        None => lines.push_str(&format!("  NOT SEEN in {} seeds\n", row.seeds)),
    }
    if !row.unsound.is_empty() {
        lines.push_str(&format!("  seeds that fail without it as well: {:?}\n", row.unsound));
    }
    // Several threads print: one write for each bug.
    print!("{lines}");
}
