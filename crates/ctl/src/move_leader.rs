//! `move-leader`: transfers the leadership to another member.

use std::io::Write as _;

use etch_cli::{Command, Failure, Matches};

use crate::connect::Parts;
use crate::fail::{failed, not_connected};
use crate::member::name;
use crate::{bad_args, groups};

/// Returns the definition of the `move-leader` command.
pub fn command() -> Command {
    let short = "Transfers leadership to another etcd cluster member.";
    Command::new("move-leader <transferee-member-id>", short, run)
        .extension(name::HELP)
        .group(groups::CLUSTER)
}

fn run(matches: &Matches) -> Result<(), Failure> {
    let [target] = &matches.args[..] else {
        return Err(bad_args("move-leader command needs 1 argument"));
    };
    let parts = Parts::new(matches)?;
    let target = name::plain_id(target).map_or_else(|| look_up(&parts, target), Ok)?;
    for endpoint in parts.endpoints() {
        let client = parts.runtime.block_on(parts.client_of(endpoint)).map_err(not_connected)?;
        let client = client.with_timeout(parts.limit);
        let status = parts.runtime.block_on(client.status(endpoint)).map_err(failed)?;
        let leader = status.leader;
        if status.header.is_some_and(|header| header.member_id == leader) {
            let moved = client.move_leader_at(endpoint, target);
            let answer = parts.runtime.block_on(moved).map_err(failed)?;
            return parts.display.without_fields(&answer, |out| {
                let _ = writeln!(out, "Leadership transferred from {leader:x} to {target:x}");
            });
        }
    }
    let failure =
        bad_args(format!("no leader endpoint given at [{}]", parts.endpoints().join(" ")));
    Err(failure.because("the leader must be one of --endpoints; `etchctl member status` shows it"))
}

fn look_up(parts: &Parts, word: &str) -> Result<u64, Failure> {
    let client = parts.runtime.block_on(parts.client()).map_err(not_connected)?;
    let list =
        parts.runtime.block_on(client.with_timeout(parts.limit).member_list()).map_err(failed)?;
    name::resolve(word, &list.members, |why| why)
}
