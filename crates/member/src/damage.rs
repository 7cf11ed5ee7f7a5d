//! Monitors the damage that is found in the member's database: logs and publishes it, and passes
//! the leadership and the clients to an intact voter.
//!
//! Each row of the database has a checksum, which every read verifies. A mismatch is reported as
//! the error type `Damage`. The member keeps its vote, because its log is intact. With
//! `--auto-join`, the member has itself removed while it still votes. An entry whose effect depends
//! on damaged data stalls the member.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use etch_cluster::{List, Survey, substitute};
use etch_config::Config;
use etch_disk::backend::Damage;
use etch_os::{log_error, log_info, log_warn};
use etch_raft_node::Initiator;
use etch_raft_node::directory::DAMAGE_ADVICE;
use etch_state::mvcc::{Revision, salvage};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use crate::Member;
use crate::auto_join::{member_status, probe};
use crate::inbox::Command;
use crate::lifecycle::Fatal;
use crate::refusal::Cause;

/// How often a damaged member probes the other members for an intact voter.
const ROUND_INTERVAL: Duration = Duration::from_millis(250);
/// How often an intact member checks that it is not stalled.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of keys on destroyed pages that are logged.
const KEYS_MAX: usize = 1000;

/// Puts the damage into the member's status, and returns it. The status is readable without
/// authentication, so it names no keys.
pub fn publish(member: &Member) -> Vec<Damage> {
    let mut integrity = member.integrity();
    let found = if integrity.is_on { member.backend.damage() } else { Vec::new() };
    integrity.damage = found.first().map(|first| match found.len() - 1 {
        0 => first.to_string(),
        more => format!("{first}, and {more} more"),
    });
    member.was_damaged.fetch_or(!found.is_empty(), Ordering::Relaxed);
    integrity.is_stalled = member.view.is_stalled();
    found
}

/// Watches for database damage and reacts to it, until the member stops.
pub async fn monitor(member: Arc<Member>, config: Config) {
    let changed = Arc::new(Notify::new());
    let mut known = Vec::new();
    let notify = Arc::clone(&changed);
    member.backend.on_damage(move || notify.notify_one());
    let mut named_pages = 0;
    loop {
        let is_stalled = member.view.is_stalled();
        let found = publish(&member);
        log_changes(&member, &known, &found);
        known = found;
        if is_stalled && (member.view.is_sole_voter() || !config.integrity.is_on()) {
            return give_up(&member);
        }
        let is_relieved = !known.is_empty() && hand_over(&member, &config).await;
        member.refusal.is_needed.store(!known.is_empty() && !is_relieved, Ordering::Release);
        set_refusal(&member, is_relieved || is_stalled);
        // Looking for the keys of an unreadable page would read it through the mapping, which ends
        // the process if the sector is really bad.
        let is_destroyed = |damage: &&Damage| damage.row.is_none() && !damage.is_unreadable;
        let pages = || member.backend.damage().iter().filter(is_destroyed).count();
        if !known.is_empty() && !is_relieved && pages() > named_pages {
            log_keys(&member).await;
            named_pages = pages();
        }
        if known.is_empty() {
            let is_new = timeout(IDLE_INTERVAL, changed.notified()).await.is_ok();
            member.was_damaged.fetch_or(is_new, Ordering::Relaxed);
        } else {
            sleep(ROUND_INTERVAL).await;
        }
    }
}

/// Returns whether an intact voter can take this member's place, and gives it the leadership.
async fn hand_over(member: &Member, config: &Config) -> bool {
    let urls: Vec<String> = member.other_members().flat_map(|(_, urls)| urls).collect();
    let ask = async |urls: &[String]| probe(&member.peers.client, urls, config).await;
    let us = member_status(member);
    let survey = Survey::take(List::default(), &urls, ask).await;
    let Some(to) = substitute(&us, &survey) else { return false };
    if member.is_leader() {
        log_warn!(
            member.log,
            "handing over the leadership because of damage",
            "transferee-member-id" => format!("{:x}", to.id),
        );
        member.inbox.push(Command::TransferLeader(to.id, Initiator::Leader, Box::new(drop)));
    }
    true
}

fn set_refusal(member: &Member, refuses: bool) {
    match (member.refusal.set(Cause::Damage, refuses), refuses) {
        (false, true) => {
            log_warn!(
                member.log,
                "sending clients to other members because of damage",
                "is-stalled" => member.view.is_stalled(),
            )
        }
        (true, false) => log_warn!(member.log, "serving clients again"),
        _ => {}
    }
}

/// Halts a member that cannot apply or commit because of damage. Used if the member is the sole
/// voter or integrity checks are off.
fn give_up(member: &Member) {
    let cause = member.backend.damage().last().map(|last| format!(" ({last})")).unwrap_or_default();
    let why = format!("a write needs a damaged part of the database{cause}. {DAMAGE_ADVICE}");
    log_error!(member.log, "the member cannot go on", "error" => why);
    member.lifecycle.fail(Fatal::Storage(why));
}

fn log_changes(member: &Member, known: &[Damage], found: &[Damage]) {
    if known == found {
        return;
    }
    for damage in found.iter().filter(|damage| !known.contains(damage)) {
        let row = damage.row.as_ref();
        let key = row.map(|row| row.name.escape_ascii().to_string()).unwrap_or_default();
        let revision = row.and_then(|row| Revision::decode(&row.key)).map_or(0, |(at, _)| at.main);
        log_error!(
            member.log,
            "found damage in the database",
            "error" => damage.to_string(),
            "key" => key,
            "revision" => revision,
        );
    }
    if found.is_empty() && !known.is_empty() {
        log_info!(member.log, "the damaged data is no longer in the database");
    }
}

/// Logs the unreadable keys. Only the in-memory index knows which keys were on a destroyed page,
/// and it does not survive a restart.
async fn log_keys(member: &Member) {
    let store = Arc::clone(&member.store);
    if let Ok(Ok(keys)) = tokio::task::spawn_blocking(move || salvage::damaged_keys(&store)).await {
        for key in keys.iter().take(KEYS_MAX) {
            log_error!(member.log, "a key cannot be read", "key" => key.escape_ascii().to_string());
        }
    }
    log_error!(
        member.log,
        "a page is destroyed, and this member will not start again; save the intact keys now with `etchctl snapshot save --skip-damaged`"
    );
}
