//! Damage in the databases of stopped and running members, and the tasks that find it and act on
//! it. The decisions are the server's.

use std::io;
use std::path::Path;

use etch_cluster::{List, Survey, substitute};
use etch_disk::backend::{Scrub, open_read_only};
use etch_disk::fs::{Disk as _, Open};
use etch_raft_node::Initiator;

use super::tasks::Sim;
use super::{Health, NAMES, Process, World};
use crate::world::member::{Command, SNAP_DIR};

const SECTOR: usize = 512;
const FAULTS: [&str; 3] =
    ["database: bit flipped", "database: sector zeroed", "database: page misplaced"];

/// Damages databases until the faults end.
pub async fn rot(sim: Sim) {
    while !sim.world().healed {
        sim.with(|w| {
            let leader = w.leader().filter(|_| w.rng.chance(400));
            let host = leader.unwrap_or_else(|| w.rng.pick(&w.live()));
            // A directory that is being built or set aside has no database.
            let _ = w.damage_database(host);
        });
        sim.delay(8000).await;
    }
}

/// The scrubber and the damage monitor of a machine's members.
pub async fn monitor(sim: Sim, host: usize) {
    let (mut scrub, step) =
        sim.with(|w| (Scrub::new(w.rng.number()), w.rng.pick(&[1, 4 << 10, 64 << 10])));
    loop {
        sim.delay(250).await;
        let found = sim.with(|w| {
            let member = w.running(host)?;
            let is_complete = member.committer.backend.scrub(&mut scrub, step).unwrap_or(false);
            let us = member.status();
            let is_stalled = member.view.is_stalled();
            w.stats.add("scrubs completed", is_complete.into());
            Some((us, is_stalled, w.members[host].epoch))
        });
        let Some((us, is_stalled, epoch)) = found else { continue };
        let mut to = None;
        if let Some(why) = us.damage() {
            sim.world().check_is_damaged(host, why);
            let others = us.members.iter().filter(|row| row.id != us.id);
            let urls: Vec<String> = others.flat_map(|row| row.peer_urls.clone()).collect();
            let survey =
                Survey::take(List::default(), &urls, async |urls| sim.probe(host, urls).await)
                    .await;
            to = substitute(&us, &survey).map(|row| row.id);
        }
        if sim.world().members[host].epoch == epoch {
            sim.world().relieve(host, to, is_stalled);
        }
    }
}

impl World {
    fn relieve(&mut self, host: usize, substitute: Option<u64>, is_stalled: bool) {
        let Some(member) = &mut self.members[host].process else { return };
        let refuses = substitute.is_some() || is_stalled;
        let leads = member.view.leader() == member.id;
        if !std::mem::replace(&mut member.refuses_clients, refuses) && refuses {
            self.stats.count(if is_stalled {
                "damage: members stalled"
            } else {
                "damage: members relieved"
            });
            self.cut_streams(host);
        }
        if let Some(to) = substitute.filter(|_| leads) {
            self.stats.count("damage: leaders that hand over");
            self.tell(host, Command::TransferLeader(to, Initiator::Leader, Box::new(drop)));
        }
    }

    /// Whether a fault has corrupted this member's database, and the member has detected the
    /// corruption.
    pub fn knows_damage(&self, host: usize) -> bool {
        let data = self.auto.hosts.get(host).and_then(|host| host.data);
        data.is_some_and(|data| data.health != Health::Intact)
            && self.running(host).is_some_and(|member| member.committer.backend.is_damaged())
    }

    fn intact_voters(&self) -> impl Iterator<Item = usize> {
        let keepers = self.auto.truth.voters().filter_map(|row| self.keeper_of(row.id));
        keepers.filter(|host| self.is_database_intact(*host))
    }

    pub(super) fn is_database_intact(&self, host: usize) -> bool {
        let check =
            || open_read_only(&self.members[host].disk, &Path::new(SNAP_DIR).join("db"))?.check();
        self.auto.hosts[host].data.is_some_and(|data| data.health != Health::Rotten)
            || !self.knows_damage(host) && check().is_ok()
    }

    /// Wipes all machines if no intact voter can catch up. The resulting new cluster stands in for
    /// a restore by the operator.
    pub(super) fn restore_if_all_damaged(&mut self) {
        let damaged = (0..NAMES.len()).filter(|host| self.knows_damage(*host));
        let leader =
            damaged.filter_map(|host| self.running(host)).find(|m| m.view.leader() == m.id);
        let needs_snapshot = |host| {
            leader.zip(self.running(host)).is_some_and(|(leader, voter)| {
                let (_, last) = voter.view.last_entry();
                last < leader.view.applied() && leader.node.entry(last + 1).is_none()
            })
        };
        if (0..NAMES.len()).any(|host| self.knows_damage(host))
            && self.intact_voters().all(needs_snapshot)
        {
            self.stats.count("damage: clusters without an intact voter");
            (0..NAMES.len()).for_each(|host| self.wipe(host));
        }
    }

    /// Wipes a stalled voter that accepts no more entries, if the leader has unapplied entries.
    /// The cluster then loses its leader, and the operator can recover it.
    pub(super) fn give_up_stalled_voter(&mut self) {
        let Some(leader) = self.leader().and_then(|host| self.running(host)) else { return };
        let (last, applied) = (leader.view.last_entry().1, leader.view.applied());
        let holds_up = |host: &usize| {
            let is_full = |m: &Process| m.view.is_stalled() && m.view.last_entry().1 <= applied;
            applied < last && self.running(*host).is_some_and(is_full)
        };
        let stalled =
            self.auto.truth.voters().filter_map(|row| self.keeper_of(row.id)).find(holds_up);
        if let Some(host) = stalled {
            self.stats.count("damage: stalled voters given up");
            self.wipe(host);
        }
    }

    fn damage_database(&mut self, host: usize) -> io::Result<()> {
        let is_usable = self.auto.hosts[host]
            .data
            .is_some_and(|data| matches!(data.health, Health::Intact | Health::Rotten));
        let is_spare = self.intact_voters().any(|other| other != host);
        let is_blank = self.directory().is_empty(&self.members[host].disk);
        if !is_usable
            || self.has_wrong_disk()
            || is_blank
            || self.members[host].doom.is_some()
            || !is_spare && !self.rng.chance(50)
        {
            return Ok(());
        }
        if self.rng.chance(300) {
            self.kill(host);
        }
        let disk = self.members[host].disk.clone();
        let path = Path::new(SNAP_DIR).join("db");
        let file = disk.open(&path, Open::Write)?;
        let size = self.params.backend.page_size;
        let pages = open_read_only(&disk, &path)?.size() / size as u64;
        let kind = self.rng.pick(&[0, 0, 0, 1, 2]);
        self.auto.hosts[host].data.iter_mut().for_each(|data| data.health = Health::Rotten);
        self.count_fault(FAULTS[kind], host);
        // Much of the file is unused, so repeat until the corruption hits live data.
        for _ in 0..20 {
            let [at, other] = [(); 2].map(|()| (2 + self.rng.below(pages - 2)) * size as u64);
            let mut page = vec![0; size];
            let byte = self.rng.below(size as u64) as usize;
            file.read_at(&mut page, if kind == 2 { other } else { at })?;
            match kind {
                0 => page[byte] ^= 1 << self.rng.below(8),
                1 => page[byte - byte % SECTOR..][..SECTOR].fill(0),
                _ => {}
            }
            file.write_at(&page, at)?;
            if !self.is_database_intact(host) {
                break;
            }
        }
        file.sync()
    }
}
