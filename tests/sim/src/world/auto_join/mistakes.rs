//! The operator's mistakes and moves: wrong directories, a list that is cut short, new addresses.
//! Crashes and network faults go on meanwhile.

use std::sync::Arc;

use etch_cluster::Row;
use etch_disk::fs::Disk;
use etch_disk::fs::mem::{Crash, MemDisk};

use super::tasks::Sim;
use super::{Health, OBSERVER, World};

/// Makes one random operator mistake or address change in a healthy cluster. Mistakes are undone
/// after a while.
pub async fn make_one(sim: &Sim) {
    let size = sim.world().auto.truth.listed.0;
    let one = sim.world().rng.below(size as u64) as usize;
    let other = (one + 1) % size;
    let copy = |host: usize| sim.world().members[host].disk.crash(Crash::KeepAll);
    let (name, disks) = match sim.with(|w| w.rng.below(8)) {
        0 => return cut_list(sim, size).await,
        1 => return sim.world().move_hosts("mistakes: one new address", one..one + 1),
        2 => return sim.world().move_hosts("mistakes: all addresses new", 0..size),
        3 => ("mistakes: volumes swapped", vec![(one, copy(other)), (other, copy(one))]),
        4 => {
            let clone = if sim.world().is_on(OBSERVER) { OBSERVER } else { other };
            ("mistakes: volume cloned", vec![(clone, copy(one))])
        }
        5 => ("mistakes: left by an install", vec![(one, sim.world().installed())]),
        _ => {
            let Some(first) = sim.with(|w| Some(w.auto.first_disk.as_ref()?.crash(Crash::KeepAll)))
            else {
                return;
            };
            ("mistakes: founder rolled back", vec![(0, first)])
        }
    };
    let is_intact = |w: &World, host: usize| {
        w.auto.hosts[host].data.is_some_and(|d| d.health == Health::Intact)
    };
    if sim.with(|w| (0..size).all(|host| is_intact(w, host))) {
        use_disks(sim, name, disks).await;
    }
}

async fn use_disks(sim: &Sim, name: &'static str, disks: Vec<(usize, MemDisk)>) {
    sim.with(|w| {
        w.stats.count(name);
        for (host, wrong) in disks {
            w.note_on(host, || name.into());
            w.kill(host);
            w.auto.hosts[host].right_disk =
                Some(std::mem::replace(&mut w.members[host].disk, wrong));
        }
    });
    sim.delay(5000).await;
    sim.with(|w| {
        for host in 0..=OBSERVER {
            if let Some(right) = w.auto.hosts[host].right_disk.clone() {
                w.kill(host);
                (w.members[host].disk, w.auto.hosts[host].right_disk) = (right, None);
            }
        }
    });
}

async fn cut_list(sim: &Sim, size: usize) {
    sim.world().stats.count("mistakes: list cut short");
    sim.world().write_lists(1);
    sim.sleep(sim.with(|w| w.rng.between(1000, 15_000))).await;
    sim.world().write_lists(size);
}

impl World {
    /// Whether an operator mistake has attached the wrong disk to any machine. No data loss is injected meanwhile,
    /// because the checks could not tell which member's data was lost.
    pub(super) fn has_wrong_disk(&self) -> bool {
        self.auto.hosts.iter().any(|host| host.right_disk.is_some())
    }

    fn write_lists(&mut self, size: usize) {
        let list = self.list_of(size);
        self.auto.hosts.iter_mut().for_each(|host| host.list = list.clone());
    }

    fn move_hosts(&mut self, name: &'static str, hosts: std::ops::Range<usize>) {
        self.stats.count(name);
        for host in hosts {
            self.note_on(host, || name.into());
            self.kill(host);
            self.auto.moves[host] += 1;
        }
        self.write_lists(self.auto.truth.listed.0);
    }

    /// The disk of a server that has run once without settings.
    fn installed(&self) -> MemDisk {
        let disk = MemDisk::new();
        let us = Row::new("default", &["http://localhost:2380".into()], "", None);
        let shared: Arc<dyn Disk> = Arc::new(disk.clone());
        self.directory().create_cluster(&shared, us, None, None).expect("the disk is empty");
        disk
    }

    /// Whether the member on `host` can dial the member on `other`. A member learns an unknown
    /// peer's URL from that peer's requests.
    pub(super) fn knows_url(&self, host: usize, other: usize) -> bool {
        let (Some(member), Some(agent)) = (self.running(host), &self.auto.hosts[host].agent) else {
            return true;
        };
        let id = self.members[other].row.id;
        let url = self.url(other);
        member.node.state().members().get(id).is_none_or(|row| row.peer_urls.contains(&url))
            || agent.dialed.contains(&(id, url))
    }
}
