//! Whether a process may run the member that its data directory has. The directory may be left from an install, swapped,
//! cloned or rolled back, and raft notices none of that reliably. Not here: asking the others, and waiting (`admit`).

use etch_disk::mutant;

use crate::survey::label;
use crate::{Answer, List, MemberStatus, Mode, Row, Settings, State, Stored, Survey, majority};

const MOVE_AWAY: &str = "stop it, move `member` out of its data directory, and start it again";

/// What a stored member is to the entry of the process that has it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Claim {
    /// Its row has the entry's URL.
    Own,
    /// Its row has another URL, and is not that of another entry.
    Moved,
    /// The process must not run it, for this reason.
    Refused(String),
}

/// Why a member does not start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Objection {
    pub why: String,
    /// It still holds when the member that has shown it is gone.
    pub is_final: bool,
}

impl MemberStatus {
    pub(crate) fn row(&self) -> Option<&Row> {
        self.members.iter().find(|row| row.id == self.id)
    }

    pub(crate) fn is_sole_voter(&self) -> bool {
        self.is_voter() && self.voters().count() == 1
    }

    /// How often its cluster was recovered or restored. A billion writes also count as once.
    pub(crate) fn era(&self) -> u64 {
        self.revision.unsigned_abs() / etch_state::offline::REVISION_RAISE
    }
}

/// Compares a member's row with the entry of its process. Either name or URL may have changed; or both, if no other entry
/// has the old ones.
pub(crate) fn claim(us: &MemberStatus, row: Option<&Row>, own: &Settings, list: &List) -> Claim {
    let Some(row) = row.filter(|row| !row.peer_urls.contains(&own.url)) else { return Claim::Own };
    let is_listed = list.has_row(row) || list.entries().iter().any(|entry| entry.name == row.name);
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

/// A process, and the answers that it has got.
pub(crate) struct Check<'a> {
    pub own: &'a Settings,
    pub instance: u64,
    pub survey: &'a Survey,
}

impl Check<'_> {
    /// Whether the stored member may start, and how it relates to the entry.
    pub fn start(&self, stored: &Stored) -> Result<Claim, Objection> {
        let us = &stored.member;
        let passing = |why| Objection { why, is_final: false };
        // Only the others' tables have a member that has just joined, or a `member update` since its stop.
        let rows = || {
            us.row().into_iter().chain(self.survey.rows(us.cluster).filter(|row| row.id == us.id))
        };
        let row = rows().find(|row| row.peer_urls.contains(&self.own.url)).or(rows().next());
        let claim = match claim(us, row, self.own, &self.survey.list) {
            Claim::Refused(why) => return Err(passing(why)),
            claim => claim,
        };
        self.no_twin(us, row, &claim)?;
        self.not_moved_away(us).map_err(passing)?;
        self.not_displaced(us).map_err(passing)?;
        if us.is_sole_voter() {
            mutant!(SoleVoterStartsUnchecked, return Ok(claim));
            self.no_other_history(stored, &claim).map_err(passing)?;
            self.has_evidence(stored, &claim).map_err(passing)?;
        } else if claim == Claim::Moved {
            self.list_is_of_cluster(us).map_err(passing)?;
        }
        Ok(claim)
    }

    fn others(&self) -> impl Iterator<Item = (&String, &Answer)> {
        let is_us = |answer: &Answer| answer.status().is_some_and(|s| s.instance == self.instance);
        self.survey.answers.iter().filter(move |(_, answer)| !is_us(answer))
    }

    /// Two disks under one id would each vote once, and forget what the other has acknowledged.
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

    /// A directory with a new URL may be a volume of another cluster, or a copy for practice. Its member would dial the
    /// stored URLs, and take its place there.
    fn list_is_of_cluster(&self, us: &MemberStatus) -> Result<(), String> {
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
            return Err(format!(
                "its data directory is of the cluster at {url}, which is not listed, and does not list this member. Check \
                 the list and the volume. To move a member, first give the others its new URL, or keep their URLs in its list"
            ));
        }
        // The lists may have changed on all members before the first one restarts.
        if self.survey.managed_voters(us.cluster).any(|(_, s, _)| s.list.has_url(&self.own.url)) {
            return Ok(());
        }
        if list.entries().len() < us.voters().count() {
            return Err("all URLs of its cluster are new, and the list lacks some of its voters, which it would still dial. \
                To move a cluster, list all of them; for a copy, use `etchctl cluster init --snapshot`".into());
        }
        if !listed.is_empty() {
            return Ok(());
        }
        match self.untold().join(", ").as_str() {
            "" => Ok(()),
            names => Err(format!(
                "all URLs of its cluster are new, so it waits for answers from {names}"
            )),
        }
    }

    /// Whether the process at an unlisted URL is a voter that neither expects this one, nor is listed in another spelling.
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

    /// The other listed members of which it is not known what data they have.
    fn untold(&self) -> Vec<&str> {
        let has_told = |url| match self.survey.answers.get(url) {
            None | Some(Answer::Silent(_)) => false,
            Some(Answer::Etch(s)) => s.state != State::Starting || s.stored.is_some(),
            Some(Answer::Etcd(_)) => true,
        };
        let others = self.survey.list.entries().iter().filter(|entry| entry.url != self.own.url);
        others.filter(|entry| !has_told(&entry.url)).map(|entry| entry.name.as_str()).collect()
    }

    /// The old machine of a member that has moved comes back, with the old list.
    fn not_moved_away(&self, us: &MemberStatus) -> Result<(), String> {
        for (url, status, them) in self.survey.managed_voters(us.cluster) {
            let Some(row) = them.members.iter().find(|row| row.id == us.id) else { continue };
            if them.applied > us.last_index
                && us.row().is_some_and(|stored| stored.peer_urls != row.peer_urls)
                && !row.peer_urls.contains(&self.own.url)
                && !status.list.has_url(&self.own.url)
            {
                return Err(format!(
                    "its data directory is an old copy: according to {}, this member has moved to {}",
                    self.survey.name(url),
                    row.peer_urls.join(",")
                ));
            }
        }
        Ok(())
    }

    /// Fails if the leader of another history expects this process among its members. A wrong list alone does not stop
    /// a member.
    pub fn not_displaced(&self, us: &MemberStatus) -> Result<(), String> {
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
                true => {
                    let lacks_us = them.members.iter().all(|row| row.id != us.id);
                    us.is_sole_voter() && lacks_us && them.era() >= us.era()
                }
                false => listed(them.cluster) > listed(us.cluster),
            };
            if expects_us && prevails {
                return Err(self.other_history(us, url, them.cluster));
            }
        }
        Ok(())
    }

    /// A sole voter knows the whole history of its cluster: each other voter that it ever had is removed, and no member
    /// has applied more.
    fn no_other_history(&self, stored: &Stored, ours: &Claim) -> Result<(), String> {
        let us = &stored.member;
        let is_unknown =
            |row: &Row| !row.is_learner && row.id != us.id && !stored.removed.contains(&row.id);
        for (url, answer) in self.others() {
            let them = answer.member().or_else(|| competitor(answer, ours));
            let table = them.map(|them| (them.cluster, &them.members[..])).or(answer.table());
            let Some((cluster, rows)) = table else { continue };
            let differs = match them {
                _ if cluster != us.cluster => self.survey.list.has_url(url),
                Some(them) if them.era() != us.era() => them.era() > us.era(),
                // Each has recovered the cluster.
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

    /// A sole voter needs no other member to take writes, so silence must not be enough. After a recovery the operator
    /// has confirmed that the others are off.
    fn has_evidence(&self, stored: &Stored, ours: &Claim) -> Result<(), String> {
        let (entries, silent) = (self.survey.list.entries(), self.untold());
        let was_recovered = stored.member.era() > 0 && !stored.removed.is_empty();
        let has_majority = entries.len() - silent.len() >= majority(entries.len());
        if silent.is_empty() || *ours == Claim::Own && (has_majority || was_recovered) {
            return Ok(());
        }
        Err(format!(
            "is the only voter in its data, and waits to hear that there is no other cluster on {}; start them, or \
             take them out of the list if they have never run",
            silent.join(", ")
        ))
    }

    fn other_history(&self, us: &MemberStatus, url: &str, cluster: u64) -> String {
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
        format!("{what}. Check the list. Then decide whose data is not wanted; {MOVE_AWAY}")
    }
}

/// Whether an entry has this member's host and port, with any scheme.
fn has_address(list: &List, row: &Row) -> bool {
    let is_same = |a: &str, b: &str| a.split(':').skip(1).eq(b.split(':').skip(1));
    list.entries().iter().any(|entry| row.peer_urls.iter().any(|url| is_same(url, &entry.url)))
}

fn cluster_of(answer: &Answer) -> Option<u64> {
    answer.table().map(|(id, _)| id).or(competitor(answer, &Claim::Moved).map(|them| them.cluster))
}

/// The stored member of a process that may start it, with a claim that is as good as `ours`.
fn competitor<'a>(answer: &'a Answer, ours: &Claim) -> Option<&'a MemberStatus> {
    let status = answer.status().filter(|s| matches!(s.state, State::Starting | State::Held))?;
    let (them, is_observer) = (status.stored.as_ref()?, status.mode == Mode::Observer);
    let own = Settings { name: status.name.clone(), url: status.url.clone(), is_observer };
    let theirs = claim(them, them.row(), &own, &status.list);
    (theirs == Claim::Own || theirs == *ours).then_some(them)
}
