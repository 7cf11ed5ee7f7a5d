//! `member`: the subcommands and their help, and `member list`.

mod change;
pub mod name;
pub mod status;
mod urls;

use etch_cli::{Args, Command, Failure, Flag, Matches};

use crate::connect::Ctl;
use crate::{bad_feature, groups, wait};

/// Returns the definition of the `member` command.
pub fn command() -> Command {
    let short = "Membership related commands. Use `etcdctl member --help` to see subcommands";
    let peers = |help| Flag::text("peer-urls", "", help);
    let with_wait = |flags: Vec<Flag>| [flags, wait::flags()].concat();
    let consistency = Flag::text("consistency", "l", "Linearizable(l) or Serializable(s)");
    let children = vec![
        Command::new("add <memberName> [options]", "Adds a member into the cluster", change::add)
            .flags(with_wait(vec![
                peers("comma separated peer URLs for the new member."),
                Flag::switch("learner", "indicates if the new member is raft learner"),
            ])),
        Command::new("remove <memberID>", "Removes a member from the cluster", change::remove)
            .extension(name::HELP)
            .flags(wait::flags()),
        Command::new("update <memberID> [options]", "Updates a member in the cluster", change::update)
            .extension(name::HELP)
            .flags(with_wait(vec![peers("comma separated peer URLs for the updated member.")])),
        Command::new("list", "Lists all members in the cluster", list)
            .long(LIST)
            .flags(vec![consistency.values(&["l", "s"])]),
        Command::new("promote <memberID>", "Promotes a non-voting member in the cluster", change::promote)
            .long("Promotes a non-voting learner member to a voting one in the cluster.\n")
            .extension(name::HELP)
            .flags(wait::flags()),
        Command::new("replace <member> [options]", "Removes a lost member and adds a learner in its place", change::replace)
            .long(REPLACE)
            .example("  etchctl member replace m3\n  etchctl member replace m3 --peer-urls=http://10.0.0.14:2380")
            .own()
            .args(Args::Exactly(1))
            .flags(vec![
                peers("comma separated peer URLs for the new member (default: those of the old one)"),
                wait::timeout_flag(wait::DEFAULT_TIMEOUT, "time for which temporary errors are retried"),
            ]),
        Command::new("status", "Shows which members are reached, the leader, and their lag", status::run)
            .long(STATUS)
            .own()
            .args(Args::None),
    ];
    Command::parent("member <subcommand>", short, children)
        .long("Membership related commands")
        .group(groups::CLUSTER)
}

const REPLACE: &str = "Removes a member whose machine or disk is lost, adds a learner in its place, and prints its settings.
The member is given by its name or ID. One that still answers is refused.

Start the new member with these settings on an empty data directory. Then run `etchctl member promote NAME --wait`.";

const STATUS: &str = "Asks every member for its status, at the given endpoints and at the client URLs that it advertises.
It needs no leader, except for a password login.

ROLE is leader, follower or learner. LAG is the number of committed entries that the member has not applied yet.
SERVER is etch or etcd. VERSION is the release of etcd that it is, or is compatible with.

Exit status: 1 if a member is not reached, has no leader or reports an alarm. The last line then says which.";

const LIST: &str =
    "When --write-out is set to simple, this command prints out comma-separated member lists for each endpoint.
The items in the lists are ID, Status, Name, Peer Addrs, Client Addrs, Is Learner.
";

fn list(matches: &Matches) -> Result<(), Failure> {
    let is_serializable = match matches.text("consistency") {
        "s" => true,
        "l" => false,
        // etcdctl's message shows the default of `get --consistency` instead of the given value, so
        // this one does too.
        _ => return Err(bad_feature("unknown consistency flag \"l\"")),
    };
    let ctl = Ctl::new(matches)?;
    let answer = ctl.ask(async |client| match is_serializable {
        true => client.member_list_serializable().await,
        false => client.member_list().await,
    })?;
    ctl.display.member_list(&answer)
}
