//! Builds `/etch/status`, in every role and whether or not a member runs.

use etch_cluster::health::Checks;
use etch_cluster::{MemberStatus, State, Status};
use etch_member::auto_join::member_status;

use crate::process::role::Role;
use crate::process::state::MemberPorts;
use crate::shared::Shared;

const FORCE_IGNORED: &str = "the member has no leader, and has ignored --force-new-cluster because its previous start \
    had the flag too. Only if the other members have lost their data, stop it and run `etchutl recover`";

/// Returns the status of the process. `shared` is `None` while no member serves the peer ports.
pub fn status(role: &Role, shared: Option<&Shared>) -> Status {
    let process = role.process();
    // Hold the lock while reading the report, so that a new instance ID is never paired with the
    // previous instance's state.
    let current = process.current();
    let report = process.report.borrow().clone();
    let runs = shared.is_some() || *process.member_ports.borrow() > MemberPorts::None;
    // A replica reports no member, so that membership decisions never count a replica.
    let member = current.member.as_deref().filter(|_| runs && role.replica().is_none());
    let ignores_force = member.is_some_and(|it| it.ignores_force && it.view.leader() == 0);
    let member = member.map(member_status);
    let instance = current.instance;
    drop(current);
    let mut status = Status {
        instance,
        name: process.config.name.clone(),
        version: env!("CARGO_PKG_VERSION").into(),
        mode: process.config.mode(),
        state: match role {
            Role::Manual(_) if member.as_ref().is_some_and(MemberStatus::is_voter) => State::Voter,
            Role::Manual(_) => State::Learner,
            Role::AutoJoin(_) | Role::Replica(_) => report.state,
        },
        reason: report.reason.or_else(|| ignores_force.then(|| FORCE_IGNORED.into())),
        reason_kind: report.reason_kind,
        is_recovering: report.is_recovering,
        member,
        stored: report.stored,
        checks: match role {
            Role::Replica(replica) => Checks { replicas: replica.replicas(), ..Checks::default() },
            Role::Manual(_) | Role::AutoJoin(_) => shared.map(member_checks).unwrap_or_default(),
        },
        ..Status::default()
    };
    status.checks.has_certs_dir = !process.config.certs_dir.is_empty();
    status.checks.trusts_member_certificates = process.config.trusts_member_certificates();
    if let Role::AutoJoin(join) = role {
        join.complete(&mut status);
    }
    status
}

/// Returns the results of the checks that a running member makes.
fn member_checks(shared: &Shared) -> Checks {
    let member = &shared.member;
    let last = shared.monitored().clone();
    let is_published = member.lifecycle.progress().is_published;
    let transport = &member.peers.transport;
    let others = || member.other_members().map(|(id, _)| id);
    Checks {
        read_age_ms: is_published.then(|| member.clock.now_ms().saturating_sub(last.read_ms)),
        client_stall_ms: shared.watchdog.longest_stall().as_millis() as u64,
        failed_snapshots: member.peers.failed_snapshots.list(),
        observers: last.observers,
        unconnected: others().filter(|id| !transport.has_outbound_stream(*id)).collect(),
        unreached_by: others().filter(|id| !transport.has_inbound_stream(*id)).collect(),
        has_auth: Some(member.auth.is_enabled()),
        has_users: member.auth.view().user_names().next().is_some(),
        bad_settings: bad_settings(shared),
        vitals: Some(shared.vitals()),
        replicas: member.peers.links.replicas(),
        ..Checks::default()
    }
}

/// Describes the settings that do not protect the member as they seem to.
fn bad_settings(shared: &Shared) -> Vec<String> {
    let config = &shared.role.process().config;
    let mut bad = config.unmet_demands(shared.member.auth.is_enabled());
    // The error may quote keys and names from the file, and this page needs no login.
    if shared.usage.budgets.is_file_invalid() == Some(true) {
        bad.push(format!(
            "the limits file {} cannot be used, so its limits are missing or outdated: the member's log and \
             `etch --check-config` name the mistake",
            config.limits_file
        ));
    }
    bad
}
