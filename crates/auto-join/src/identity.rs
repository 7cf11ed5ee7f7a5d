//! Decides whether a process may run the member that is stored in its data directory.
//!
//! The directory may be left over from an installation, swapped, cloned or rolled back. Raft
//! detects none of these cases reliably.

use etch_mutant::mutant;

use crate::survey::label;
use crate::{Answer, List, MemberStatus, Mode, Row, Settings, State, Stored, Survey, majority};

const MOVE_AWAY: &str = "stop it, move `member` out of its data directory, and start it again";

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
    let is_listed = list.has_any_url(&row.peer_urls)
        || list.entries().iter().any(|entry| entry.name == row.name);
    let mut is_foreign = match own.is_observer {
        true => row.name != own.name || !row.is_learner,
        false => row.name != own.name && is_listed,
    };
    mutant!(ForeignDirectoryUsed, is_foreign = false);
    if is_foreign {
        return Claim::Refused(format!(
            "its data directory is that of {} ({}). If volumes were swapped, stop it and give each member its own; if \
             this is a copy, {MOVE_AWAY}",
            label(row),
            row.peer_urls.join(","),
        ));
    }
    let has_no_key = us.revision == 1 && us.applied == us.last_index;
    if us.is_sole_voter() && has_no_key && list.entries().len() > 1 {
        return Claim::Refused(format!(
            "its data directory is that of a single server without keys ({}), as a start without settings leaves it; \
             {MOVE_AWAY}. If it has users that you need, start it once with a list of only itself instead",
            row.listed()
        ));
    }
    Claim::Moved
}

/// The inputs of the identity checks: this process's settings and the answers of its peers.
pub(crate) struct Check<'a> {
    pub own: &'a Settings,
    pub instance: u64,
    pub survey: &'a Survey,
}

impl Check<'_> {
    /// Checks whether the stored member may start, and returns whether its peer URL has changed.
    pub fn start(&self, stored: &Stored) -> Result<Claim, Objection> {
        let us = &stored.member;
        // Search the peers' member tables too. The local table lacks a member that has just joined,
        // and any `member update` made while the member was stopped.
        let rows = || {
            us.row().into_iter().chain(self.survey.rows(us.cluster).filter(|row| row.id == us.id))
        };
        let row = rows().find(|row| row.peer_urls.contains(&self.own.url)).or(rows().next());
        let claim = match claim(us, row, self.own, &self.survey.list) {
            Claim::Refused(why) => return Err(Objection::temporary(why)),
            claim => claim,
        };
        self.no_twin(us, row, &claim)?;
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

    fn others(&self) -> impl Iterator<Item = (&String, &Answer)> {
        let is_us = |answer: &Answer| answer.status().is_some_and(|s| s.instance == self.instance);
        self.survey.answers.iter().filter(move |(_, answer)| !is_us(answer))
    }

    /// Fails if another process has the same member ID. Two data directories with one ID could vote
    /// twice in a term, and each would lack entries that the other has acknowledged.
    fn no_twin(&self, us: &MemberStatus, row: Option<&Row>, ours: &Claim) -> Result<(), Objection> {
        let is_same = |them: &MemberStatus| (them.cluster, them.id) == (us.cluster, us.id);
        for (url, answer) in self.others() {
            let runs = match answer {
                Answer::Etcd(roster) => {
                    roster.cluster == us.cluster && row.is_some_and(|r| r.peer_urls.contains(url))
                }
                _ => answer.member().is_some_and(is_same),
            };
            if runs || competitor(answer, ours).is_some_and(is_same) {
                let why = format!(
                    "the process at {url} has member {:x} too; if this one is the copy, {MOVE_AWAY}",
                    us.id
                );
                return Err(Objection { why, is_final: runs });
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
        if us.members.iter().any(|row| row.id != us.id && has_address(list, row)) {
            return Ok(());
        }
        if let Some((url, _)) =
            unlisted.iter().find(|(url, id)| *id == us.cluster && self.is_stranger(url))
        {
            return Err(Objection::temporary(format!(
                "its data directory is of the cluster at {url}, which is not listed, and does not list this member. Check \
                 the list and the volume. To move a member, first give the others its new URL, or keep their URLs in its list"
            )));
        }
        // The lists may have changed on all members before the first one restarts.
        if self.survey.managed_voters(us.cluster).any(|(_, s, _)| s.list.has_url(&self.own.url)) {
            return Ok(());
        }
        if list.entries().len() < us.voters().count() {
            return Err(Objection::temporary(
                "all URLs of its cluster are new, and the list lacks some of its voters, which it would still dial. \
                To move a cluster, list all of them; for a copy, use `etchctl cluster init --snapshot`",
            ));
        }
        if !listed.is_empty() {
            return Ok(());
        }
        match self.untold().join(", ").as_str() {
            "" => Ok(()),
            names => Err(Objection::temporary(format!(
                "all URLs of its cluster are new, so it waits for answers from {names}"
            ))),
        }
    }

    /// Returns `true` if the process at the unlisted `url` is a voter that does not list this
    /// process, and is not itself listed under another spelling of its URL.
    fn is_stranger(&self, url: &str) -> bool {
        let mut listed = self
            .others()
            .filter(|(url, _)| self.survey.list.has_url(url))
            .map(|(_, answer)| answer);
        let Some(status) = self.survey.status(url) else {
            return !listed.any(|answer| matches!(answer, Answer::Etcd(_)));
        };
        status.member.as_ref().is_some_and(MemberStatus::is_voter)
            && !status.list.has_url(&self.own.url)
            && !listed
                .filter_map(Answer::status)
                .any(|s| (s.instance, &s.name) == (status.instance, &status.name))
    }

    /// Returns the names of the other listed members that have not reported what data they have.
    fn untold(&self) -> Vec<&str> {
        let has_told = |url| match self.survey.answers.get(url) {
            None | Some(Answer::Silent(_)) => false,
            Some(Answer::Etch(s)) => s.state != State::Starting || s.stored.is_some(),
            Some(Answer::Etcd(_)) => true,
        };
        let others = self.survey.list.entries().iter().filter(|entry| entry.url != self.own.url);
        others.filter(|entry| !has_told(&entry.url)).map(|entry| entry.name.as_str()).collect()
    }

    /// Fails if the member has moved to another URL and this data directory is an old copy. This
    /// happens when the old machine comes back with the old list.
    fn not_moved_away(&self, us: &MemberStatus) -> Result<(), Objection> {
        for (url, status, them) in self.survey.managed_voters(us.cluster) {
            let Some(row) = them.members.iter().find(|row| row.id == us.id) else { continue };
            if them.applied > us.last_index
                && us.row().is_some_and(|stored| stored.peer_urls != row.peer_urls)
                && !row.peer_urls.contains(&self.own.url)
                && !status.list.has_url(&self.own.url)
            {
                return Err(Objection::temporary(format!(
                    "its data directory is an old copy: according to {}, this member has moved to {}",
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
        let listed = |cluster: u64| {
            let answers = self.others().filter(|(url, _)| self.survey.list.has_url(url));
            answers.filter(|(_, answer)| cluster_of(answer) == Some(cluster)).count()
        };
        for (url, status, them) in self.survey.running().filter(|(.., them)| them.leader == them.id)
        {
            let has_our_url = them.members.iter().any(|row| row.peer_urls.contains(&self.own.url));
            let expects_us = has_our_url
                || status.list.has_url(&self.own.url)
                    && (!them.is_sole_voter() || them.cluster == us.cluster);
            let prevails = match them.cluster == us.cluster {
                // A sole voter and a leader that does not know it are two histories of one cluster.
                // The sole voter continues only if the operator has chosen it in a later recovery.
                true => {
                    let lacks_us = them.members.iter().all(|row| row.id != us.id);
                    us.is_sole_voter() && lacks_us && !us.was_recovered_after(them)
                }
                false => listed(them.cluster) > listed(us.cluster),
            };
            if expects_us && prevails {
                return Err(self.other_history(us, url, them.cluster));
            }
        }
        Ok(())
    }

    /// Fails if a peer has data that cannot come from this sole voter's log.
    ///
    /// A sole voter knows the whole history of its cluster: every other voter that the cluster ever
    /// had is recorded as removed, and no member has applied more entries.
    fn no_other_history(&self, stored: &Stored, ours: &Claim) -> Result<(), Objection> {
        let us = &stored.member;
        let is_unknown =
            |row: &Row| !row.is_learner && row.id != us.id && !stored.removed.contains(&row.id);
        for (url, answer) in self.others() {
            let them = answer.member().or_else(|| competitor(answer, ours));
            let table = them.map(|them| (them.cluster, &them.members[..])).or(answer.table());
            let Some((cluster, rows)) = table else { continue };
            let differs = match them {
                _ if cluster != us.cluster => self.survey.list.has_url(url),
                // The cluster was recovered without this data, so this data is given up.
                Some(them) if them.was_recovered_after(us) => true,
                // The peer's data predates this member's recovery, and the peer will replace it.
                Some(them) if us.was_recovered_after(them) => false,
                // Two sole voters: each has recovered the cluster on its own.
                Some(them) if them.is_sole_voter() => true,
                Some(them)
                    if them.applied > us.last_index && !stored.removed.contains(&them.id) =>
                {
                    true
                }
                _ => rows.iter().any(is_unknown),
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
        let silent = self.untold();
        // The count also includes restores by older releases and by `etcdutl`. Unlike a recovery, a
        // restore leaves no removed members.
        let was_recovered = stored.member.was_recovered() && !stored.removed.is_empty();
        let has_majority = entries.len() - silent.len() >= majority(entries.len());
        if silent.is_empty() || *ours == Claim::Own && (has_majority || was_recovered) {
            return Ok(());
        }
        Err(Objection::temporary(format!(
            "is the only voter in its data, and waits to hear that there is no other cluster on {}; start them, or \
             take them out of the list if they have never run",
            silent.join(", ")
        )))
    }

    fn other_history(&self, us: &MemberStatus, url: &str, cluster: u64) -> Objection {
        let name = self.survey.name(url);
        let what = match cluster == us.cluster {
            true => {
                format!("its data is not from the history that {name} has, as after a rollback")
            }
            false => format!(
                "the listed members are in different clusters: its data is of {:x}, and that of {name} of {cluster:x}",
                us.cluster
            ),
        };
        Objection::temporary(format!(
            "{what}. Check the list. Then decide whose data is not wanted; {MOVE_AWAY}"
        ))
    }
}

/// Returns `true` if an entry of `list` has the host and port of one of `row`'s peer URLs, with any
/// scheme.
fn has_address(list: &List, row: &Row) -> bool {
    let is_same = |a: &str, b: &str| a.split(':').skip(1).eq(b.split(':').skip(1));
    list.entries().iter().any(|entry| row.peer_urls.iter().any(|url| is_same(url, &entry.url)))
}

fn cluster_of(answer: &Answer) -> Option<u64> {
    answer.table().map(|(id, _)| id).or(competitor(answer, &Claim::Moved).map(|them| them.cluster))
}

/// Returns the member in the data directory of a peer that is waiting to start it, if the peer's
/// [`Claim`] is at least as strong as `ours`.
fn competitor<'a>(answer: &'a Answer, ours: &Claim) -> Option<&'a MemberStatus> {
    let status = answer.status().filter(|s| matches!(s.state, State::Starting | State::Held))?;
    let them = status.stored.as_ref()?;
    let is_observer = status.mode == Mode::Observer;
    let own = Settings { name: status.name.clone(), url: status.url.clone(), is_observer };
    let theirs = claim(them, them.row(), &own, &status.list);
    (theirs == Claim::Own || theirs == *ours).then_some(them)
}
