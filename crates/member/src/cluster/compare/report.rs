//! Logs the keys, users, roles and leases in which this member differs from another. Names go only to
//! the log, because the status page needs no authentication.

use std::time::Duration;

use etch_os::{log_error, log_warn};
use etch_raft_node::comparison::{Compared, Part, Round};
use etch_state::digest::RowName;
use tokio::time::Instant;

use super::pages;
use crate::Member;
use crate::cluster::corruption::read_store;
use crate::cluster::routes::{DIGEST_KEYS, DIGEST_NAMES};

/// The minimum time between two searches for differing rows of the same kind.
const SEARCH_INTERVAL: Duration = Duration::from_secs(600);

/// Runs the searches for the rows that differ between members, and limits how often they run.
#[derive(Default)]
pub(super) struct Reporter {
    keys_searched_at: Option<Instant>,
    names_searched_at: Option<Instant>,
}

/// Whether a search that last ran at `searched_at` is due. If so, records that it runs now.
fn begins(searched_at: &mut Option<Instant>) -> bool {
    let is_due = searched_at.is_none_or(|at| at.elapsed() >= SEARCH_INTERVAL);
    if is_due {
        *searched_at = Some(Instant::now());
    }
    is_due
}

impl Reporter {
    /// Logs the rows behind the differences that `round` has found.
    pub async fn report(&mut self, member: &Member, round: &Round) {
        if let Some(other) = round.differing_in(Part::Keys)
            && begins(&mut self.keys_searched_at)
            && log_keys(member, other).await.is_none()
        {
            log_warn!(
                member.log,
                "failed to find the keys that differ; see the other member's log",
                "remote-peer-id" => format!("{other:x}"),
            );
        }
        let differs = |(_, found): &(u64, &Compared)| {
            found.parts.iter().any(|part| matches!(part, Part::Users | Part::Leases))
        };
        let mut others: Vec<_> = round.results().into_iter().filter(differs).collect();
        others.dedup_by_key(|(_, found)| found.fingerprint);
        if others.is_empty() || !begins(&mut self.names_searched_at) {
            return;
        }
        for (other, _) in others {
            if log_names(member, other).await.is_none() {
                log_warn!(
                    member.log,
                    "failed to find the users, roles or leases that differ",
                    "remote-peer-id" => format!("{other:x}"),
                );
            }
        }
    }
}

async fn log_keys(member: &Member, other: u64) -> Option<()> {
    let search = pages::search(member, other, DIGEST_KEYS).await?;
    let keys = read_store(&member.store, move |store, canceled| search.keys(store, canceled));
    for key in keys.await? {
        log_error!(
            member.log,
            "a key differs on another member, or is missing there",
            "key" => key.escape_ascii().to_string(),
            "remote-peer-id" => format!("{other:x}"),
        );
    }
    Some(())
}

async fn log_names(member: &Member, other: u64) -> Option<()> {
    let search = pages::search(member, other, DIGEST_NAMES).await?;
    for name in search.names(pages::named_rows(member).await?) {
        let (what, remedy) = describe(member, &name);
        log_error!(
            member.log,
            "a user, role or lease differs on another member, or is missing there",
            "what" => what,
            "remedy" => remedy,
            "remote-peer-id" => format!("{other:x}"),
        );
    }
    Some(())
}

/// Returns what differs, and the command that settles the difference.
fn describe(member: &Member, name: &RowName) -> (String, String) {
    // Deleting a user or role that only some members have would make their auth revisions differ. They
    // would then disagree on which writes are permitted.
    let replace = || {
        "replace the member that is wrong: etchctl member replace NAME, or with --auto-join etchctl \
         member remove NAME"
            .to_owned()
    };
    match name {
        RowName::AuthRevision => ("the auth revision".into(), replace()),
        RowName::User(user) => (format!("user {user}"), replace()),
        RowName::Role(role) => (format!("role {role}"), replace()),
        RowName::RolesOf(user) => (
            format!("the roles of user {user}"),
            format!(
                "etchctl user delete {}, then add the user and grant the roles again",
                etch_gotext::shell_word(user)
            ),
        ),
        RowName::PermissionsOf(role) => (
            format!("the permissions of role {role}"),
            format!(
                "etchctl role delete {}, then add the role and grant it again",
                etch_gotext::shell_word(role)
            ),
        ),
        RowName::Lease(id) => {
            // A member that lacks the lease would keep the keys.
            let first =
                if member.lessor.key_count(*id) > 0 { "delete its keys, then " } else { "" };
            (format!("lease {id:016x}"), format!("{first}etchctl lease revoke {id:016x}"))
        }
    }
}
