//! Changes of a cluster's membership.

use std::fs;
use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::anyhow;
use etch_api::pb::etcdserverpb as pb;
use prost::Message;

use super::{SERVE, Server};
use crate::call;
use crate::member::{Member, free_ports};

const MEMBER_ADD: &str = "/etcdserverpb.Cluster/MemberAdd";
const MEMBER_PROMOTE: &str = "/etcdserverpb.Cluster/MemberPromote";
const MEMBER_REMOVE: &str = "/etcdserverpb.Cluster/MemberRemove";

impl Server {
    /// Adds and starts a learner, and returns its client address.
    pub fn add_learner(&mut self) -> anyhow::Result<SocketAddr> {
        let (ports, held) = free_ports(1)?;
        let number = self.members.iter().map(|member| member.number + 1).max().unwrap_or_default();
        let mut member = Member::new(number, ports[0], &self.dir, Duration::ZERO)?;
        let request =
            pb::MemberAddRequest { peer_ur_ls: vec![member.peer_url()], is_learner: true };
        self.change_members::<pb::MemberAddResponse>(MEMBER_ADD, &request)?;
        drop(held);
        let mut command = member.command(&self.program, self.is_etch, self.memory_limit)?;
        command.args(["--initial-cluster-state", "existing"]);
        member.launch(command, &format!("{},{}", self.cluster(), member.peer()), &self.flags)?;
        let addr = member.addr();
        self.members.push(member);
        Ok(addr)
    }

    /// Makes the member that was added last a voter.
    pub fn promote_learner(&mut self) -> anyhow::Result<()> {
        let learner = self.members.last().ok_or_else(|| anyhow!("no member"))?;
        let id = learner.status()?.header.unwrap_or_default().member_id;
        let request = pb::MemberPromoteRequest { id };
        self.change_members::<pb::MemberPromoteResponse>(MEMBER_PROMOTE, &request)
    }

    /// Kills the member that was added last.
    pub fn kill_learner(&mut self) {
        if let Some(mut learner) = self.members.pop() {
            learner.end();
        }
    }

    /// Removes a follower from the cluster, and deletes its data. Points clients at the leader.
    pub fn remove_follower(&mut self) -> anyhow::Result<()> {
        self.find_leader()?;
        self.remove(self.follower())
    }

    /// Like [`Self::remove_follower`], for the member that was added last.
    pub fn remove_learner(&mut self) -> anyhow::Result<()> {
        self.remove(self.members.len() - 1)
    }

    fn remove(&mut self, at: usize) -> anyhow::Result<()> {
        let id = self.members[at].status()?.header.unwrap_or_default().member_id;
        let request = pb::MemberRemoveRequest { id };
        self.change_members::<pb::MemberRemoveResponse>(MEMBER_REMOVE, &request)?;
        let mut follower = self.members.remove(at);
        follower.end();
        let delete = || {
            fs::remove_dir_all(&follower.dir)?;
            // Wait until the blocks are freed, because that delays the syncs of the other members.
            fs::File::open(&self.dir)?.sync_all()
        };
        delete().map_err(|e| anyhow!("{}: {e}", follower.dir.display()))?;
        self.find_leader()
    }

    /// Retries a change, because a cluster refuses it until its members have been connected for some
    /// seconds.
    fn change_members<Response: Message + Default>(
        &self,
        path: &'static str,
        request: &impl Message,
    ) -> anyhow::Result<()> {
        let until = Instant::now() + SERVE;
        while let Err(why) = call::unary::<Response>(self.addr(), path, request) {
            if Instant::now() > until {
                return Err(why);
            }
            thread::sleep(Duration::from_millis(100));
        }
        Ok(())
    }
}
