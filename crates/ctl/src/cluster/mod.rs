//! `cluster`: the subcommands, their flags and their help. Most talk to peer ports, which answer
//! without a quorum and without a login.

mod auth;
mod copies;
mod existing;
#[cfg(test)]
mod fixtures;
mod init;
mod peers;
mod recover;
mod shrink;
mod status;
mod votes;

use etch_cli::{Args, Command, Failure, Flag};

use crate::{groups, wait};

/// The default `--wait-timeout`. It is long because machines may still be booting, and each member
/// copies the whole database.
const WAIT_TIMEOUT_NS: i64 = 600_000_000_000;

/// Returns the definition of the `cluster` command.
pub fn command() -> Command {
    let timeout = wait::timeout_flag(WAIT_TIMEOUT_NS, "time after which the command stops waiting");
    let children = vec![
        Command::new("init", "Creates the cluster of the members that run with --auto-join", init::run)
            .long(INIT)
            .example(INIT_EXAMPLE)
            .args(Args::None)
            .flags(vec![
                Flag::text("snapshot", "", "start with the data of this snapshot file"),
                Flag::text("from-archive", "", "start with the data of the members' archive, at the latest moment or at that of --from-archive=MOMENT").bare("latest"),
                Flag::uint32("timeline", 0, "the timeline of --from-archive, if the archive has several histories"),
                Flag::switch("empty", "start without data, although the members' archive has some or cannot be read; the cluster uploads nothing beside that data"),
                Flag::switch("confirm-move", "confirm that the restored cluster replaces members at other addresses, and may write to their archive"),
                Flag::switch("enable-auth", "start with authentication on, and set root's password (default: on for an empty cluster whose members have --certs-dir or a password file)"),
                Flag::text("password-file", "", "file with root's password, or - for standard input; members with --auto-join-password-file need none"),
                Flag::text("unless-exists", "", "create no cluster if this file exists; the file records that there was a cluster before"),
                timeout.clone(),
            ]),
        Command::new("status", "Shows the state of all members, and whether the cluster is healthy", status::run)
            .long(STATUS)
            .args(Args::None),
        Command::new("recover", "Recovers a cluster that has permanently lost its quorum", recover::run)
            .long(RECOVER)
            .args(Args::None)
            .flags(vec![
                Flag::text("confirm", "", "recover without asking, if this code from an earlier run still matches the surviving members"),
                timeout.clone(),
            ]),
        Command::new("shrink", "Removes members whose machines are about to stop", shrink::run)
            .long(SHRINK)
            .args(Args::None)
            .flags(vec![
                Flag::list("keep", &[], "names of the members that stay"),
                Flag::switch("if-running", "succeed without a change if no running member answers"),
                auth::password_flag(),
                timeout.clone(),
            ]),
        Command::new("check-auth", "Checks that authentication is on at --endpoints, and that a file has root's password", auth::run)
            .args(Args::None)
            .flags(vec![auth::password_flag(), timeout]),
    ];
    Command::parent("cluster <subcommand>", "Creates, shows and recovers a cluster", children)
        .own()
        .group(groups::CLUSTER)
        .persistent(vec![
            Flag::list("peer-url", &[], "peer URLs of one or more members (default: the peer URLs that the members at --endpoints report, or else port 2380 of their hosts)"),
            Flag::text("peer-cacert", "", "CA bundle that verifies the peer ports (default: --cacert)"),
            Flag::text("peer-cert", "", "client certificate for the peer ports (default: --cert)"),
            Flag::text("peer-key", "", "key of --peer-cert (default: --key)"),
        ])
}

/// Prints a line that has the names of members.
fn say(text: &str) -> Result<(), Failure> {
    etch_cli::print_line(&etch_gotext::escape_controls_in_lines(text))
}

const INIT: &str = "Creates the cluster of the members that run with --auto-join, and waits until all of them vote.
It first waits until every listed member answers that it is empty. The first member in the list then creates the cluster.
A restore from the archive may take longer than --wait-timeout, as long as it makes progress.
A restore warns if a running read replica or the archive is newer than the restored data, or cannot be compared with it.

An empty cluster starts with authentication on if the members have --certs-dir or a password file, unless you give
--enable-auth=false. Root gets the password in the first member's --auto-join-password-file. If that member has no such
file, the command takes the password from --password-file, from --user root, or from the terminal.
A restored cluster keeps the users and passwords of the backup, unless you give --enable-auth.

If a cluster exists already, nothing is changed. The exit status is then 0 only if the members are one cluster with a
leader, all listed members are voters, and authentication is on for --enable-auth. A restore then succeeds only if the
cluster was restored from the same snapshot or moment, or continues the archive whose latest moment is requested.";

const INIT_EXAMPLE: &str = "  etchctl cluster init --peer-url http://10.0.0.11:2380
  etchctl cluster init --peer-url http://10.0.0.11:2380 --snapshot backup.db
  etchctl cluster init --peer-url http://10.0.0.11:2380 --from-archive";

const STATUS: &str = "Shows the status of every member, and names what is wrong: also a slow or nearly full disk, a lack of CPU time, an overload or a bad link.

The command asks a member at --endpoints, which needs root's permissions if authentication is on. If that fails, or with
--peer-url, it asks the peer ports directly. They need no quorum and no login, but with TLS a member's certificate.

ROLE is leader, voter, learner or observer. While the process runs no member, ROLE is starting, empty, joining, damaged, held or removed.
LAG is the number of entries that the member has not applied yet. SIZE is the size of its database file.
etcd reports LAG and SIZE only on its client port, which may need --user or --cert.

The exit status is 0 only if the cluster is healthy: there is one cluster with a leader and no alarm, all members serve
clients with intact data, the members with --auto-join could repair themselves, and the archive works. Warnings and notes
do not change the exit status.";

const SHRINK: &str = "Removes all members except observers and the members in --keep, one at a time, through --endpoints. The members in
--keep must be voters.

The command is for tools that stop machines and shorten the list in one step, such as `helm rollback`. A removed member that still
runs and is listed joins again after a minute. In all other cases, just shorten the list: the members then leave by themselves.";

const RECOVER: &str = "Recovers a cluster that has permanently lost a majority. The command shows the survivors, chooses the survivor with the most
advanced log, and asks for confirmation. That member becomes the only voter, and the others join it again.

The members must run with --auto-join. For other clusters, use `etchutl recover`.

Writes that only the lost members had are lost. Make sure that those members are off, not just unreachable.
The plan also lists the running read replicas and the members' archive, and says whether they are newer than the survivor.

Without a terminal, the command prints a code and exits with status 1. To confirm, repeat the command with --confirm CODE.
If authentication is on and the peer port asks for no certificate, the command needs root's password: give --user root.";
