//! Mutants: past bugs of etcd and etch that can be switched on, to prove that the simulator,
//! loom and `torture` detect them. A bug that an ordinary test detects gets no mutant.
//!
//! This crate has the list and the switch. Each bug is implemented by a [`mutant!`]
//! call next to the correct code.
//!
//! A mutant can be on only with the cargo feature `mutants` and with debug assertions. Otherwise the compiler drops
//! them all. The feature alone would not do: `cargo test --release` enables it, also for `target/release/etch`.

#![forbid(unsafe_code)]

/// Evaluates the expression if the named [`Mutant`] is on. Write the correct code first, as if there were no mutant,
/// and then one line that overwrites a value or returns early:
///
/// ```
/// # use etch_mutant::mutant;
/// # let is_sole_voter = false;
/// # let is_leader = true;
/// let mut may_answer = is_leader && is_sole_voter;
/// mutant!(StaleLeader, may_answer = is_leader);
/// # assert!(!may_answer);
/// ```
#[macro_export]
macro_rules! mutant {
    ($name:ident, $bug:expr) => {
        if $crate::is_on($crate::Mutant::$name) {
            $bug;
        }
    };
}

macro_rules! mutants {
    ($($name:ident $what:literal)*) => {
        /// A bug, named for what it breaks.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Mutant {
            $(#[doc = $what] $name,)*
        }

        impl Mutant {
            /// All mutants.
            pub const ALL: &'static [Mutant] = &[$(Mutant::$name,)*];

            /// Returns the mutant's name, as given on the command line.
            pub const fn name(self) -> &'static str {
                match self { $(Mutant::$name => stringify!($name),)* }
            }

            /// Returns whether the bug needs several threads, so that the simulator cannot find it.
            pub fn is_race(self) -> bool {
                self.name().starts_with("Race")
            }

            /// Returns a description of the bug.
            pub const fn what(self) -> &'static str {
                match self { $(Mutant::$name => $what,)* }
            }
        }
    };
}

mutants! {
    Canary "A put is acknowledged and not applied. Every seed must find this, or the checkers do not work"
    ReplyBeforeSync "A sole voter replies before its log is durable (etcd 14370)"
    AuthWithoutIndex "A change of users is committed without the applied index, so a restart applies it twice (etcd 11651)"
    PermissionsNotLoaded "After a start all requests are denied until a permission changes (etcd 14355)"
    PartialTxn "A transaction that fails half way keeps its first writes (etcd 18679)"
    TxnRevisionUnchecked "Apply does not check the revisions of the ranges in a transaction (etcd 18667)"
    NegativeLeaseLost "A restart drops leases with negative ids (etcd 12535)"
    TailDroppedEarly "Changes are read from the B+tree before their commit has ended (etcd 17228)"
    FutureWatchStartsNow "A watch from a future revision gets earlier events (etcd 20221)"
    ProgressBeforeEvents "A progress notification overtakes the events that it covers (etcd 15220)"
    CompactedWatchSkips "A watcher that a compaction overtakes skips ahead and gets no error (etcd 17529)"
    TombstoneCompacted "A compaction drops the deletion at its own revision (etcd 18089)"
    WatchZeroReplays "A watch from revision 0 replays the whole history (etcd 11496)"
    PutOnEndedLease "A key is attached to a lease that has ended (etcd 11456)"
    CompactionNotResumed "A restart forgets an interrupted compaction, so reads miss what it has deleted (etcd 19179)"
    IndexBeforeData "The applied index is saved before the data of its entries (etcd 13766)"
    NoopIndexNotSaved "Entries that change nothing do not advance the saved index (etcd 13937)"
    StampOfEarlierRequest "The database's stamp has the ID of an earlier request, so a start refuses the member's own log"
    TornRecordAccepted "A log record with a missing sector is accepted (etcd 6515)"
    TornRecordIsFatal "A log record with a missing sector prevents the start (etcd 6378)"
    UnsyncedSegmentName "The directory is not synced after a new log segment gets its name (etcd 6368)"
    ChecksumIgnored "The checksums of log records are not verified (etcd 14102)"
    PromotionNotSaved "The promotion of a learner is not written to the database (etcd 20793)"
    AckBeforeSync "A follower acknowledges entries before they are durable (etcd 14140)"
    SnapshotFailureUnreported "Raft is not told that a snapshot did not arrive (etcd 10225)"
    OldCommitAfterInstall "A commit taken from the old database is written to the one from a snapshot (etcd 20271)"
    NoProposalTimeout "The caller of a lost proposal waits forever (etcd 5214)"
    InstallBeforeRecord "The leader's database is installed before the log has the snapshot's record (etcd 7876)"
    AnonymousRevoke "Expired leases are revoked without a user, which is denied if auth is enabled (etcd 11689)"
    AppliedTwice "A restart applies entries again that the B+tree already has (etcd 13196)"
    CheckpointOnLeaderOnly "Only the leader writes a lease checkpoint to its database (etcd 13508)"
    ReadBeforeApply "A follower serves a read before it has applied the read index (etcd 18929)"
    RemovedMemberKept "A removed member stays in the database's table of members (etcd 20967)"
    HeartbeatContextCut "A follower drops trailing zeros from the context of a heartbeat (etcd 9893)"
    DigestKeepsDeletedKey "The digest keeps the hash of a deleted key"
    HashAcrossCompactions "A corruption check compares members that have compacted to different revisions (etcd 16047)"
    HungLeader "A leader whose disk hangs keeps leading"
    StaleLeader "A leader serves reads without confirming that it still leads"
    DoubledProposal "A follower forwards each proposal twice"
    SnapshotKeepsOldVoters "A snapshot replaces the database but not the voters"
    RemovedLeaderStays "A leader that was removed keeps leading"
    LateProposal "A proposal leaves its member after its call has ended"
    FoundsBesideSilent "A listed member that does not answer counts as empty, so a second cluster is founded"
    OldIdTakenOver "A wiped member starts with the id of its old self"
    RaiseIgnoresEarlierRestores "A restore or recovery adds a fixed billion, so a second one goes back to revisions that clients have seen"
    SilentVoterRemoved "A member that joins takes each silent voter for its old self, and removes it"
    ForeignDirectoryUsed "A process runs whichever member its data directory names"
    SoleVoterStartsUnchecked "A sole voter with a longer list serves without asking the listed members"
    MovedMemberNotDialed "Members dial only the URLs of their tables, although the list has new ones"
    ShortListActsAtOnce "A list that is cut short for a moment removes voters"
    TimelineByClusterId "A member continues any timeline that has its cluster's id"
    BaseBeforeItsEntries "A base is completed before its timeline has its entries"
    VerifiedBasePruned "The retention deletes the newest verified base"
    BaseVerifiedByItself "After a base has differed from the replay, the next trial restore begins at the newest one"
    BaseConfirmedByItsMember "A suspect base is confirmed by another base of the same member"
    SuspectBaseRestored "A restore begins at a base that has differed from the replay"
    LogOfGoodBasePruned "The retention deletes the log from the last good base"
    ClockJumpIgnored "A restore to a time trusts a clock that has jumped"
    PrunedByWallClock "The retention counts by the wall clock"
    ForkDecidedByClock "A practice restore is the latest state until its source has written for minutes"
    DescriptionDecides "A timeline cannot be restored without the object that describes it"
    OldHoleUnnoticed "Only new objects of the archive are checked"
    SlowUploaderKept "No member takes over from an uploader that advances, however far it is behind"
    OldSelfKept "A wiped member does not remove its old self, so it is never added"
    SetAsideEarly "A damaged member sets its data aside before a quorum has removed it"
    DamageNotRepaired "A running member that has found damage stays in its cluster"
    SoleVoterBesideLearner "A sole voter reads without waiting for its commit index, while its learner is promoted"
    RequestIdsCollide "Members whose ids end alike give their requests the same ids"
    UnboundedWindow "A leader sends a follower more than the transport's queue holds, and repeats each probe"
    FixedCompactionStep "A commit takes a fixed number of a compaction's deletes, but any number of puts"
    ChangeBeforeCommitIsDurable "A change of members is applied while its commit index is only in memory"

    // Proposals that were lost with the leader.
    UnboundProposalRepeated "A proposal that was forwarded without a term is proposed again"
    ProposalTermIgnored "A member appends or forwards a proposal that is bound to an earlier term"
    SourceRemovesTerm "A source passes on a replica's proposal without its term"
    RepeatedAtElection "A proposal is repeated as soon as a later term has begun"
    RepeatedBeforeApply "A proposal is repeated when an entry of a later term is committed, and not yet applied"
    RepeatedInOwnTerm "A proposal is repeated when an entry of its own term is applied"
    RepeatedAfterSnapshot "A proposal is repeated although an installed snapshot may contain it"

    // Races between threads. Their names begin with `Race`, and each has a test in `tests/loom`.
    RaceCommandWithoutWakeUp "A queued command does not wake the node's thread"
    RaceSleepAfterClose "The node's thread falls asleep although its inbox is closed"
    RaceInlineTurnOvertakes "A turn runs inline although the node's thread is awake"
    RaceDeferredReadForgotten "The end of a read-index round does not wake the node's thread for deferred reads"
    RaceEarlierTimerIgnored "An inline turn that moves the timer forward does not wake the node's thread"
    RaceViewRelaxed "The node publishes its indexes with `Relaxed`"
    RaceRevisionBeforeValues "A revision is published before its values"
    RaceCompactionUnnoticed "A read does not check afterwards whether a compaction has overtaken it"
    RaceCachedPermissions "A thread keeps its cached permissions although it has seen that they have changed"
    RaceWindowReadAfterLease "A renewal reads the renewal window after the lease"
    RaceLeaseEndsBeforeKeys "LeaseTimeToLive reports a lease as gone while its keys can be read"
    RaceLeaseUnlistedBeforeKeys "LeaseLeases omits a lease while its keys can be read"
    RaceWaiterAddedLate "A renewal releases the lock between checking for a revocation and waiting for it"
    RaceRenewedLeaseAwaited "A renewal keeps waiting for the revocation of a lease that another thread has renewed"
    RaceRungBeforeListed "A network thread is woken before its stream is listed as ready"
    RaceProgressReadAfterQueue "The revision of a progress notification is read after the queue was found empty"
    RaceHubRevisionRelaxed "A stream reads the hub's revision with `Relaxed`"
    RaceSubscribedLate "A new watcher reads the store's revision before it subscribes"
    RaceJoinSkipsHistory "A watcher that has caught up misses the revisions published just before it subscribes"

    // Read replicas.
    ReplicaReadsUnconfirmed "A source gives a replica its applied index as the read index"
}

#[cfg(feature = "mutants")]
std::thread_local! {
    static ON: std::cell::Cell<Option<Mutant>> = const { std::cell::Cell::new(None) };
}

/// Switches one bug on for this thread, and all others off.
#[cfg(feature = "mutants")]
pub fn set(mutant: Option<Mutant>) {
    ON.with(|on| on.set(mutant));
}

/// The environment variable that switches one bug on for a whole process.
#[cfg(feature = "mutants")]
pub const VARIABLE: &str = "ETCH_MUTANT";

#[cfg(feature = "mutants")]
fn everywhere() -> Option<Mutant> {
    static NAMED: std::sync::OnceLock<Option<Mutant>> = std::sync::OnceLock::new();
    *NAMED.get_or_init(|| {
        let name = std::env::var(VARIABLE).ok()?;
        Mutant::ALL.iter().copied().find(|mutant| mutant.name() == name)
    })
}

/// Returns whether the bug is switched on. Only for use by [`mutant!`].
#[doc(hidden)]
#[cfg(feature = "mutants")]
#[cfg_attr(not(debug_assertions), inline(always))]
pub fn is_on(mutant: Mutant) -> bool {
    cfg!(debug_assertions) && ON.with(|on| on.get()).or_else(everywhere) == Some(mutant)
}

/// Always false without the `mutants` feature. Only for use by [`mutant!`].
#[doc(hidden)]
#[cfg(not(feature = "mutants"))]
#[inline(always)]
pub const fn is_on(_: Mutant) -> bool {
    false
}
