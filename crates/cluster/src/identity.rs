//! Decides whether a process may run the member that is stored in its data directory.
//!
//! The directory may be left over from an installation, swapped, cloned or rolled back. Raft
//! detects none of these cases reliably.
//!
//! A stored member therefore starts only after its directory was compared with its entry in the
//! auto-join list and with the listed peers. If they disagree, the process is *held*.

use etch_mutant::mutant;

use crate::survey::label;
use crate::{
    List, MemberStatus, Mode, ProbeResult, Row, Settings, State, Status, Stored, Survey, majority,
};

const MOVE_AWAY: &str =
    "stop the member, move `member` out of its data directory, and start the member again";

/// Whether the data directory belongs to this process's entry in the auto-join list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Claim {
    /// The stored member has this process's peer URL, or is not in a member table yet.
    Own,
    /// The stored member has another peer URL, but does not belong to another list entry.
    Moved,
    /// The process must not run the stored member, for the given reason.
    Refused(String),
}

/// Why a member does not start.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{why}")]
pub(crate) struct Objection {
    pub why: String,
    /// Whether the objection persists even after the peer that caused it has stopped.
    pub is_final: bool,
}

impl Objection {
    /// Creates an objection that lasts only as long as the peers report what has caused it.
    fn temporary(why: impl Into<String>) -> Self {
        Self { why: why.into(), is_final: false }
    }
}

impl MemberStatus {
    pub(crate) fn row(&self) -> Option<&Row> {
        self.members.iter().find(|row| row.id == self.id)
    }

    pub(crate) fn is_sole_voter(&self) -> bool {
        self.is_voter() && self.voters().count() == 1
    }
}

/// Compares the stored member's `row` in the member table with this process's name and peer URL.
/// Either the name or the URL may have changed. Both may have changed only if no other list entry
/// has the old name or URL.
pub(crate) fn claim(us: &MemberStatus, row: Option<&Row>, own: &Settings, list: &List) -> Claim {
    let Some(row) = row.filter(|row| !row.peer_urls.contains(&own.url)) else { return Claim::Own };
    let has_other_name = row.name != own.name;
    let is_listed = list.has_any_url(&row.peer_urls)
        || list.entries().iter().any(|entry| entry.name == row.name);
    let mut is_foreign = if own.is_observer {
        has_other_name || !row.is_learner
    } else {
        has_other_name && is_listed
    };
    mutant!(ForeignDirectoryUsed, is_foreign = false);
    if is_foreign {
        return Claim::Refused(format!(
            "the data directory is that of {} ({}). If volumes were swapped, stop the member and give each member \
             its own volume. If the directory is a copy, {MOVE_AWAY}",
            label(row),
            row.peer_urls.join(","),
        ));
    }
    let has_no_key = us.revision == 1 && us.applied == us.last_index;
    if us.is_sole_voter() && has_no_key && list.entries().len() > 1 {
        return Claim::Refused(format!(
            "the data directory is that of a single server without keys ({}), probably from a start without \
             settings. To discard the data, {MOVE_AWAY}. If the data has users that you need, start the member once \
             with a list that names only this member instead",
            row.listed()
        ));
    }
    Claim::Moved
}

/// The inputs of the identity checks: this process's settings and the answers of its peers.
pub(crate) struct IdentityCheck<'a> {
    pub own: &'a Settings,
    pub instance: u64,
    pub survey: &'a Survey,
}

impl IdentityCheck<'_> {
    /// Checks whether the stored member may start, and returns whether its peer URL has changed.
    pub fn start(&self, stored: &Stored) -> Result<Claim, Objection> {
        let us = &stored.member;
        let row = self.find_row(us);
        let claim = match claim(us, row, self.own, &self.survey.list) {
            Claim::Refused(why) => return Err(Objection::temporary(why)),
            claim => claim,
        };
        self.no_duplicate(us, row, &claim)?;
        self.not_moved_away(us)?;
        self.not_displaced(us)?;
        if us.is_sole_voter() {
            mutant!(SoleVoterStartsUnchecked, return Ok(claim));
            self.no_other_history(stored, &claim)?;
            self.has_evidence(stored, &claim)?;
        } else if claim == Claim::Moved {
            self.list_is_of_cluster(us)?;
        }
        Ok(claim)
    }

    /// Returns the stored member's row, and prefers a row that has this process's peer URL.
    ///
    /// The peers' member tables are searched too. The local table lacks a member that has just
    /// joined, and any `member update` made while the member was stopped.
    fn find_row<'r>(&'r self, us: &'r MemberStatus) -> Option<&'r Row> {
        let in_peer_tables = self.survey.rows(us.cluster).filter(|row| row.id == us.id);
        let rows: Vec<&Row> = us.row().into_iter().chain(in_peer_tables).collect();
        rows.iter().find(|row| self.has_own_url(row)).or(rows.first()).copied()
    }

    /// Returns `true` if `row` has this process's peer URL.
    fn has_own_url(&self, row: &Row) -> bool {
        row.peer_urls.contains(&self.own.url)
    }

    /// Returns `true` if the auto-join list of the peer with `status` has this process's peer URL.
    fn is_listed_by(&self, status: &Status) -> bool {
        status.list.has_url(&self.own.url)
    }

    /// Returns the answers of the other processes that are in this process's auto-join list.
    fn listed_others(&self) -> impl Iterator<Item = (&String, &ProbeResult)> {
        self.others().filter(|(url, _)| self.survey.list.has_url(url))
    }

    /// Returns the answers of all processes except this one, with their URLs.
    fn others(&self) -> impl Iterator<Item = (&String, &ProbeResult)> {
        let is_us =
            |answer: &ProbeResult| answer.status().is_some_and(|s| s.instance == self.instance);
        self.survey.answers.iter().filter(move |(_, answer)| !is_us(answer))
    }

    /// Fails if another process has the same member ID. Two data directories with one ID could vote
    /// twice in a term, and each would lack entries that the other has acknowledged.
    fn no_duplicate(
        &self,
        us: &MemberStatus,
        row: Option<&Row>,
        ours: &Claim,
    ) -> Result<(), Objection> {
        let is_same = |them: &MemberStatus| (them.cluster, them.id) == (us.cluster, us.id);
        for (url, answer) in self.others() {
            let is_running = match answer {
                ProbeResult::Etcd(roster) => {
                    roster.cluster == us.cluster && row.is_some_and(|r| r.peer_urls.contains(url))
                }
                _ => answer.member().is_some_and(is_same),
            };
            let is_starting = || competitor(answer, ours).is_some_and(is_same);
            if is_running || is_starting() {
                let why = format!(
                    "the process at {url} has member {:x} too; if this data directory is the copy, {MOVE_AWAY}",
                    us.id
                );
                return Err(Objection { why, is_final: is_running });
            }
        }
        Ok(())
    }

    /// Checks that the auto-join list describes the stored member's cluster.
    ///
    /// A data directory at a new URL may be a volume of another cluster, or a copy made for
    /// testing. Its member would dial the stored peer URLs, and replace the original member in that
    /// cluster.
    fn list_is_of_cluster(&self, us: &MemberStatus) -> Result<(), Objection> {
        let list = &self.survey.list;
        let clusters = self.others().filter_map(|(url, answer)| Some((url, cluster_of(answer)?)));
        let (listed, unlisted): (Vec<_>, Vec<_>) = clusters.partition(|(url, _)| list.has_url(url));
        if let Some((url, cluster)) = listed.iter().find(|(_, cluster)| *cluster != us.cluster) {
            return Err(self.other_history(us, url, *cluster));
        }
        let lists_stored_peer =
            us.members.iter().any(|row| row.id != us.id && has_address(list, row));
        if lists_stored_peer {
            return Ok(());
        }
        let mut in_our_cluster = unlisted.iter().filter(|(_, cluster)| *cluster == us.cluster);
        if let Some((url, _)) = in_our_cluster.find(|(url, _)| self.is_unrelated_voter(url)) {
            return Err(Objection::temporary(format!(
                "the data directory belongs to the cluster at {url}, which is not listed, and does not list this \
                 member. Check the list and the volume. To move a member, first add its new URL to the lists of the \
                 other members, or keep their URLs in its list"
            )));
        }
        // Allow the start if a voter of the member's cluster lists this process. The auto-join
        // lists may have changed on all members before the first member restarts.
        if self.survey.managed_voters(us.cluster).any(|(_, status, _)| self.is_listed_by(status)) {
            return Ok(());
        }
        if list.entries().len() < us.voters().count() {
            return Err(Objection::temporary(
                "all URLs of its cluster are new, and the list lacks some of its voters, which the member would \
                 still dial at their old URLs. To move a cluster, list all voters. To copy a cluster, use `etchctl \
                 cluster init --snapshot`",
            ));
        }
        if !listed.is_empty() {
            return Ok(());
        }
        match self.unreported().join(", ").as_str() {
            "" => Ok(()),
            names => Err(Objection::temporary(format!(
                "all URLs of its cluster are new, so the member waits for answers from {names}"
            ))),
        }
    }

    /// Returns `true` if the process at `url` is a voter, and neither that voter nor this process has
    /// the other in its `--auto-join` list. The caller passes a `url` that is not in this process's
    /// list. The voter still counts as listed if it also answers at a URL that is in the list.
    ///
    /// If `url` runs etcd, returns `true` unless a URL in this process's list also runs etcd.
    fn is_unrelated_voter(&self, url: &str) -> bool {
        let mut listed = self.listed_others().map(|(_, answer)| answer);
        let Some(status) = self.survey.status(url) else {
            // etcd has no instance ID, so any listed etcd may be the same process.
            return !listed.any(|answer| matches!(answer, ProbeResult::Etcd(_)));
        };
        let is_voter = status.member.as_ref().is_some_and(MemberStatus::is_voter);
        let is_same_process =
            |other: &Status| other.instance == status.instance && other.name == status.name;
        let is_listed_otherwise = listed.filter_map(ProbeResult::status).any(is_same_process);
        is_voter && !self.is_listed_by(status) && !is_listed_otherwise
    }

    /// Returns the names of the other listed members that have not reported what data they have.
    fn unreported(&self) -> Vec<&str> {
        let has_reported = |url| match self.survey.answers.get(url) {
            None | Some(ProbeResult::Silent(_)) => false,
            Some(ProbeResult::Etch(s)) => s.state != State::Starting || s.stored.is_some(),
            Some(ProbeResult::Etcd(_)) => true,
        };
        let others = self.survey.list.entries().iter().filter(|entry| entry.url != self.own.url);
        others.filter(|entry| !has_reported(&entry.url)).map(|entry| entry.name.as_str()).collect()
    }

    /// Fails if the member has moved to another URL and this data directory is an old copy. This
    /// happens when the old machine comes back with the old list.
    fn not_moved_away(&self, us: &MemberStatus) -> Result<(), Objection> {
        for (url, status, them) in self.survey.managed_voters(us.cluster) {
            let Some(row) = them.members.iter().find(|row| row.id == us.id) else { continue };
            let is_peer_ahead = them.applied > us.last_index;
            let has_new_urls = us.row().is_some_and(|stored| stored.peer_urls != row.peer_urls);
            let is_expected_here = self.has_own_url(row) || self.is_listed_by(status);
            if is_peer_ahead && has_new_urls && !is_expected_here {
                return Err(Objection::temporary(format!(
                    "the data directory is an old copy: according to {}, this member has moved to {}",
                    self.survey.name(url),
                    row.peer_urls.join(",")
                )));
            }
        }
        Ok(())
    }

    /// Fails if the leader of another cluster, or of a diverged copy of this cluster, expects this
    /// process as a member. A wrong auto-join list alone does not stop a member.
    pub fn not_displaced(&self, us: &MemberStatus) -> Result<(), Objection> {
        let leaders = self.survey.running().filter(|(.., them)| them.leader == them.id);
        for (url, status, leader) in leaders {
            if self.is_expected_by(us, status, leader) && self.must_yield_to(us, leader) {
                return Err(self.other_history(us, url, leader.cluster));
            }
        }
        Ok(())
    }

    /// Returns `true` if `leader`, whose process has `status`, expects this process as a member.
    /// The list of another cluster's sole voter is not enough for that.
    fn is_expected_by(&self, us: &MemberStatus, status: &Status, leader: &MemberStatus) -> bool {
        let is_in_table = leader.members.iter().any(|row| self.has_own_url(row));
        let is_foreign_sole_voter = leader.is_sole_voter() && leader.cluster != us.cluster;
        is_in_table || self.is_listed_by(status) && !is_foreign_sole_voter
    }

    /// Returns `true` if the data of `leader` contradicts the stored member, and takes precedence.
    fn must_yield_to(&self, us: &MemberStatus, leader: &MemberStatus) -> bool {
        if leader.cluster != us.cluster {
            return self.count_listed_in(leader.cluster) > self.count_listed_in(us.cluster);
        }
        // A sole voter and a leader that does not know it are two histories of one cluster. The
        // sole voter continues only if the operator has chosen it in a later recovery.
        let is_unknown_to_leader = leader.members.iter().all(|row| row.id != us.id);
        us.is_sole_voter() && is_unknown_to_leader && !us.was_recovered_after(leader)
    }

    /// Counts the other listed processes that have a member of `cluster`.
    fn count_listed_in(&self, cluster: u64) -> usize {
        self.listed_others().filter(|(_, answer)| cluster_of(answer) == Some(cluster)).count()
    }

    /// Fails if a peer has data that cannot come from this sole voter's log.
    ///
    /// A sole voter knows the whole history of its cluster: every other voter that the cluster ever
    /// had is recorded as removed, and no member has applied more entries.
    fn no_other_history(&self, stored: &Stored, ours: &Claim) -> Result<(), Objection> {
        let us = &stored.member;
        for (url, answer) in self.others() {
            let them = answer.member().or_else(|| competitor(answer, ours));
            let table = them.map(|them| (them.cluster, &them.members[..])).or(answer.table());
            let Some((cluster, rows)) = table else { continue };
            let differs = if cluster == us.cluster {
                contradicts_sole_voter(stored, them, rows)
            } else {
                self.survey.list.has_url(url)
            };
            if differs {
                return Err(self.other_history(us, url, cluster));
            }
        }
        Ok(())
    }

    /// Fails until enough listed members have reported their data to rule out another cluster.
    ///
    /// A sole voter accepts writes without any other member, so it must not start merely because
    /// its peers are unreachable. A recovered cluster is exempt, because the operator has confirmed
    /// that the other members are off.
    fn has_evidence(&self, stored: &Stored, ours: &Claim) -> Result<(), Objection> {
        let entries = self.survey.list.entries();
        let silent = self.unreported();
        // A recovery is recognized by removed members as well, because the database's count of
        // recoveries also includes restores by older releases and by `etcdutl`. A restore leaves no
        // removed members.
        let was_recovered = stored.member.was_recovered() && !stored.removed.is_empty();
        let has_majority = entries.len() - silent.len() >= majority(entries.len());
        // A member at a new URL must hear from all listed members.
        let may_ignore_silent = *ours == Claim::Own && (has_majority || was_recovered);
        if silent.is_empty() || may_ignore_silent {
            return Ok(());
        }
        Err(Objection::temporary(format!(
            "the member is the only voter in its data, and waits to hear that there is no other cluster on {}. \
             Start those members, or remove them from the list if they have never run",
            silent.join(", ")
        )))
    }

    fn other_history(&self, us: &MemberStatus, url: &str, cluster: u64) -> Objection {
        let name = self.survey.name(url);
        let what = match cluster == us.cluster {
            true => {
                format!(
                    "the member's data is not from the history that {name} has, for example because a volume was rolled back"
                )
            }
            false => format!(
                "the listed members are in different clusters: this member's data belongs to cluster {:x}, and the \
                 data of {name} to cluster {cluster:x}",
                us.cluster
            ),
        };
        Objection::temporary(format!(
            "{what}. Check the list. Then decide whose data is not wanted. To discard a member's data, {MOVE_AWAY}"
        ))
    }
}

/// Returns `true` if a peer in the same cluster has data that cannot come from the log of the
/// `stored` sole voter. `rows` is the peer's member table. `peer` is `None` if the peer runs etcd.
fn contradicts_sole_voter(stored: &Stored, peer: Option<&MemberStatus>, rows: &[Row]) -> bool {
    let us = &stored.member;
    if let Some(peer) = peer {
        // The cluster was recovered without this data, so this data is given up.
        if peer.was_recovered_after(us) {
            return true;
        }
        // The peer's data predates this member's recovery, and the peer will replace it.
        if us.was_recovered_after(peer) {
            return false;
        }
        let has_later_entries = peer.applied > us.last_index && !stored.removed.contains(&peer.id);
        // If both are sole voters, each has recovered the cluster on its own.
        if peer.is_sole_voter() || has_later_entries {
            return true;
        }
    }
    let is_unknown_voter =
        |row: &Row| !row.is_learner && row.id != us.id && !stored.removed.contains(&row.id);
    rows.iter().any(is_unknown_voter)
}

/// Returns `true` if an entry of `list` has the host and port of one of `row`'s peer URLs, with any
/// scheme.
fn has_address(list: &List, row: &Row) -> bool {
    let is_same = |a: &str, b: &str| a.split(':').skip(1).eq(b.split(':').skip(1));
    list.entries().iter().any(|entry| row.peer_urls.iter().any(|url| is_same(url, &entry.url)))
}

/// Returns the cluster of the member that a peer runs, or is waiting to start.
fn cluster_of(answer: &ProbeResult) -> Option<u64> {
    let running = answer.table().map(|(cluster, _)| cluster);
    running.or_else(|| competitor(answer, &Claim::Moved).map(|them| them.cluster))
}

/// Returns the member in the data directory of a peer that is waiting to start it, if the peer's
/// [`Claim`] is at least as strong as `ours`.
fn competitor<'a>(answer: &'a ProbeResult, ours: &Claim) -> Option<&'a MemberStatus> {
    let status = answer.status().filter(|s| matches!(s.state, State::Starting | State::Held))?;
    let them = status.stored.as_ref()?;
    let is_observer = status.mode == Mode::Observer;
    let own = Settings { name: status.name.clone(), url: status.url.clone(), is_observer };
    let theirs = claim(them, them.row(), &own, &status.list);
    (theirs == Claim::Own || theirs == *ours).then_some(them)
}
