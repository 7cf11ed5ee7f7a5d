//! The initial members of a cluster compare their keys once, when they first connect. Raft assumes
//! that they begin with the same state; after restores from different snapshots, or on only some of
//! them, they do not. Members that are added later get their state from a leader. Not here: what
//! follows from revisions and hashes (`etch_raft_node::corruption`), and the checks that flags turn on
//! (`corruption`).
//!
//! Only this check raises `CORRUPT` by default. etcd's check at each start would read whole
//! databases, and could stop the writes of an old cluster during a move from etcd. The alarm names
//! no member, since the majority may be the empty members.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use etch_api::Error;
use etch_disk::fs::Disk;
use etch_os::{log_error, log_info, log_warn};
use etch_raft_node::corruption::{DataMatch, Revisions, compare_initial_data};
use etch_raft_node::directory::Mark;
use etch_state::mvcc::HashKv;

use super::corruption::{HASH_TIMEOUT, HashClient, hash, hash_client, linearize_peer, raise};
use crate::Member;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The maximum backoff after an inconclusive comparison. Each comparison reads both databases.
const BACKOFF_MAX: Duration = Duration::from_secs(3600);
/// The first line of the file if this member began without keys.
const BEGAN_EMPTY: &str = "empty\n";

/// The content of the file `uncompared`.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Uncompared {
    /// Whether this member had no keys when the cluster was created.
    pub began_empty: bool,
    /// The members that are still to be compared.
    pub members: Vec<u64>,
}

fn member_dir(snap_dir: &Path) -> &Path {
    snap_dir.parent().unwrap_or(snap_dir)
}

/// The path of the file that lists the ids of the members that are still to be compared, one on
/// each line. There is no file once all were equal.
fn file(snap_dir: &Path) -> PathBuf {
    Mark::Uncompared.path(member_dir(snap_dir))
}

/// Whether any initial member has not yet been verified to have started with the same keys. True
/// if that cannot be found out.
pub(super) fn is_pending(member: &Member) -> bool {
    !matches!(file(&member.snap_dir).try_exists(), Ok(false))
}

/// Durably records the members that are still to be compared, so that a restart does not skip them.
/// After a crash the file has either its old or its new content.
pub fn save_uncompared(disk: &dyn Disk, snap_dir: &Path, list: &Uncompared) -> io::Result<()> {
    if list.members.is_empty() {
        // No sync is needed: a file that reappears after a crash only costs one more comparison.
        return disk.remove(&file(snap_dir));
    }
    let mut text = String::from(if list.began_empty { BEGAN_EMPTY } else { "" });
    text.extend(list.members.iter().map(|id| format!("{id:x}\n")));
    Mark::Uncompared.write(disk, member_dir(snap_dir), &text)
}

/// Returns the members that are still to be compared, or `None` if the file is unreadable, empty or
/// cut off.
fn load_uncompared(disk: &dyn Disk, snap_dir: &Path) -> Option<Uncompared> {
    let Some(text) = Mark::Uncompared.read(disk, member_dir(snap_dir)).ok()? else {
        return Some(Uncompared::default());
    };
    let lines = text.trim_start_matches(BEGAN_EMPTY).strip_suffix('\n')?.split('\n');
    let members = lines.map(|line| u64::from_str_radix(line, 16).ok()).collect::<Option<_>>()?;
    Some(Uncompared { began_empty: text.starts_with(BEGAN_EMPTY), members })
}

/// A member that is still to be compared.
struct PendingComparison {
    due: Instant,
    backoff: Duration,
    /// The comparisons in a row that have found a difference.
    differences: u32,
    /// Whether the alarm was raised. The member then stays in the file, so that the next start finds the difference
    /// again unless the member was replaced.
    has_alarm: bool,
}

/// Compares this member with each member in the `uncompared` file, and raises the alarm CORRUPT if
/// they differ.
pub async fn monitor(member: Arc<Member>, disk: Arc<dyn Disk>) {
    let start = member.store.revision();
    let (began_empty, ids) = match load_uncompared(disk.as_ref(), &member.snap_dir) {
        Some(list) => (list.began_empty, list.members),
        None => {
            log_warn!(
                member.log,
                "cannot read which first members are still to be compared; comparing with all voters",
                "path" => file(&member.snap_dir).display().to_string(),
            );
            // The member table may be incomplete until the log is applied.
            member.lifecycle.until(|progress| progress.is_published).await;
            let (mut voters, _) = member.members().voters_and_learners();
            voters.retain(|id| *id != member.identity.member);
            save(&member, &disk, Uncompared { began_empty: false, members: voters.clone() }).await;
            (false, voters)
        }
    };
    let new = || PendingComparison {
        due: Instant::now(),
        backoff: POLL_INTERVAL,
        differences: 0,
        has_alarm: false,
    };
    let mut pending: BTreeMap<u64, PendingComparison> =
        ids.into_iter().map(|id| (id, new())).collect();
    let mut comparer = Comparer { member: &member, began_empty, start, hashed: None };
    while pending.values().any(|one| !one.has_alarm) {
        tokio::time::sleep(POLL_INTERVAL).await;
        let mut done = Vec::new();
        for (id, one) in pending.iter_mut().filter(|(_, one)| !one.has_alarm) {
            let is_removed = member.members().is_removed(*id);
            let is_due = one.due <= Instant::now();
            if is_removed || (is_due && comparer.step(*id, one).await) {
                done.push(*id);
            }
        }
        if !done.is_empty() {
            pending.retain(|id, _| !done.contains(id));
            let members = pending.keys().copied().collect();
            save(&member, &disk, Uncompared { began_empty, members }).await;
        }
    }
}

/// Runs [`save_uncompared`] on a blocking thread. After a failure the next start compares again.
async fn save(member: &Member, disk: &Arc<dyn Disk>, list: Uncompared) {
    let disk = Arc::clone(disk);
    let dir = member.snap_dir.clone();
    let saving = tokio::task::spawn_blocking(move || save_uncompared(disk.as_ref(), &dir, &list));
    if let Ok(Err(error)) = saving.await {
        log_warn!(
            member.log,
            "failed to write file",
            "path" => file(&member.snap_dir).display().to_string(),
            "error" => error.to_string(),
        );
    }
}

struct Comparer<'a> {
    member: &'a Member,
    began_empty: bool,
    /// Our revision at the start.
    start: i64,
    /// Our last hash, if the other member's was the same. It is reused for the next member if nothing
    /// was written meanwhile.
    hashed: Option<HashKv>,
}

impl Comparer<'_> {
    /// Compares this member's keys with those of the member `id`, if it can be reached, and returns whether
    /// both began with the same keys. Raises the alarm CORRUPT if two comparisons in a row find a difference.
    async fn step(&mut self, id: u64, pending: &mut PendingComparison) -> bool {
        let member = self.member;
        let Some((urls, before)) = self.synchronize(id).await else { return false };
        let found = self.compare(id, &urls, before).await;
        let peer = format!("{id:x}");
        let log = &member.log;
        match found {
            Some((DataMatch::Equal, _)) => {
                // The continuous comparison reports keys that have come to differ later.
                if self.hashed.is_some() {
                    log_info!(
                        log,
                        "compared keys with another first member; they are equal",
                        "remote-peer-id" => peer,
                        "revision" => before,
                    );
                }
                return true;
            }
            // An alarm stops all writes, so a single stale read on either side must not cause one.
            Some((DataMatch::Different, _)) if pending.differences == 0 => pending.differences = 1,
            Some((DataMatch::Different, theirs)) => {
                log_error!(
                    log,
                    "this member and another began with different data; restore the same snapshot on all members",
                    "remote-peer-id" => peer,
                    "local-revision" => before,
                    "remote-revision" => theirs,
                );
                // Raise the alarm for member 0, as etcd does if it cannot tell which member is
                // corrupt. The majority may be the members that have started empty.
                pending.has_alarm = raise(member, 0).await;
            }
            Some((DataMatch::Unknown, _)) | None => pending.differences = 0,
        }
        pending.due = Instant::now() + pending.backoff;
        pending.backoff = (pending.backoff * 2).min(BACKOFF_MAX);
        false
    }

    /// Waits until member `id` has caught up with our current revision. Returns its peer URLs and
    /// that revision.
    async fn synchronize(&self, id: u64) -> Option<(Vec<String>, i64)> {
        let member = self.member;
        member.peers.transport.active_since(id).filter(|_| member.view.leader() != 0)?;
        let urls = member.members().get(id)?.peer_urls.clone();
        member.linearize().await.ok()?;
        let revision = member.store.revision();
        linearize_peer(member, &urls).await?;
        Some((urls, revision))
    }

    /// Compares the hashes at revision `before`. Returns the result and the other member's revision
    /// as text for the log. `None` if a step has failed.
    async fn compare(
        &mut self,
        id: u64,
        urls: &[String],
        before: i64,
    ) -> Option<(DataMatch, String)> {
        let member = self.member;
        let theirs = match (HashClient { time: HASH_TIMEOUT, ..hash_client(member) })
            .fetch(urls, before)
            .await
        {
            Ok(theirs) => theirs,
            Err(error) if error.downcast_ref() == Some(&Error::FutureRev) => {
                return Some((DataMatch::Different, format!("below {before}")));
            }
            Err(_) => return None,
        };
        member.linearize().await.ok()?;
        let revisions = Revisions {
            leaves_hashes_to_peer: self.began_empty && member.peers.transport.is_etch(id),
            start: self.start,
            before,
            after: member.store.revision(),
        };
        let fits = |ours: &HashKv| {
            (ours.hash_revision, ours.compact_revision) == (before, theirs.compact_revision)
        };
        // A hash that shows a difference is not used twice: a snapshot may have replaced the store.
        let ours = match self.hashed.take().filter(fits) {
            Some(ours) => ours,
            None => hash(&member.store, before).await?,
        };
        let found = compare_initial_data(revisions, &ours, &theirs);
        self.hashed = (found == DataMatch::Equal && ours.hash == theirs.hash).then_some(ours);
        Some((found, theirs.current_revision.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use etch_disk::fs::MemDisk;
    use etch_disk::fs::mem::Crash;

    use etch_disk::fs::Open;

    use super::*;

    const SNAP_DIR: &str = "/member/snap";

    fn disk() -> MemDisk {
        let disk = MemDisk::new();
        disk.create_dir_all(Path::new(SNAP_DIR)).unwrap();
        disk.sync_dir(Path::new("/")).unwrap();
        disk
    }

    #[test]
    fn the_list_survives_a_power_loss() {
        let disk = disk();
        for (began_empty, members) in [(true, vec![0xa1, 0xb2]), (false, vec![0xe2])] {
            let list = Uncompared { began_empty, members };
            save_uncompared(&disk, Path::new(SNAP_DIR), &list).unwrap();
            let after = disk.crash(Crash::LoseAll);
            assert_eq!(load_uncompared(&after, Path::new(SNAP_DIR)), Some(list));
        }
    }

    #[test]
    fn a_torn_list_is_not_taken_for_an_empty_one() {
        assert_eq!(load_uncompared(&disk(), Path::new(SNAP_DIR)), Some(Uncompared::default()));
        for text in ["", "empty\n", "a1\nb", "\0\0\n"] {
            let disk = disk();
            let torn = disk.open(&file(Path::new(SNAP_DIR)), Open::Create).unwrap();
            torn.write_at(text.as_bytes(), 0).unwrap();
            assert_eq!(load_uncompared(&disk, Path::new(SNAP_DIR)), None, "{text:?}");
        }
    }
}
