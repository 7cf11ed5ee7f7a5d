//! Health checks of the cluster as a whole: split brain, the leader, the member table, the
//! auto-join list and alarms.

use super::{Judgment, Level, View};
use crate::survey::label;
use crate::{Mode, ProbeResult, ReasonKind, State, check_may_create, enumerate, majority};

pub(super) fn judge(view: &View<'_>, out: &mut Judgment) {
    let splits = view.splits();
    for (at, text) in splits.iter().enumerate() {
        let finding = out.problem(text).emergency_if(true);
        if at + 1 == splits.len() {
            finding.advise("If this lasts, clients may see different data. Save a snapshot of each member before \
             you change any member.");
        }
    }
    let lists = view.lists().map(|(url, list)| (list.to_string(), url));
    for text in view.differences("The lists differ", lists) {
        out.problem(text);
    }
    leader(view, out);
    table(view, out);
    list(view, out);
    alarms(view, out);
    unchecked(view, out);
}

fn leader(view: &View<'_>, out: &mut Judgment) {
    if view.cluster.is_none() && view.statuses().all(|(_, status)| status.state == State::Empty) {
        return no_data(view, out);
    }
    let voters = || view.table.iter().filter(|row| !row.is_learner);
    let up = voters().filter_map(|row| view.url_of(row)).count();
    let all = voters().count();
    let has_quorum = up >= majority(all);
    match view.leader {
        Some(id) if view.votes(id) => return,
        None if has_quorum => {
            out.add(Level::Unknown, "No member has reported whether there is a leader.")
                .advise("etcd reports its leader only on its client port, for which etchctl may need --endpoints, \
                 --user or --cert.");
            return;
        }
        _ => {}
    }
    let may_return = |state| matches!(state, State::Held | State::Starting);
    let advice = if has_quorum {
        "If this lasts, check the network between the members, their peer URLs and their disks."
    } else if all == 0 || view.statuses().any(|(_, status)| may_return(status.state)) {
        "First check what the members are waiting for."
    } else if view.lists().next().is_some() {
        "Start or reconnect the others. Only if their data is lost, run `etchctl cluster recover`."
    } else {
        "Start or reconnect the others. Only if their data is lost, stop all members, and run `etchutl recover` on the \
         newest copy."
    };
    let count = format!(": {up} of {all} voters answer with their data");
    let text = format!("There is no leader{}.", if all > 0 { &count } else { "" });
    out.problem(text).emergency_if(true).advise(advice);
}

fn no_data(view: &View<'_>, out: &mut Judgment) {
    // Advise `cluster init` only if no member objects: a member may know of a cluster outside the
    // auto-join list.
    let all_agree = view.statuses().all(|(_, status)| {
        status.reason.is_none() || status.reason_of(ReasonKind::AwaitsInit).is_some()
    });
    if all_agree && check_may_create(view.survey).is_ok_and(|all| !all.is_empty()) {
        out.problem("No member that answers has data. `etchctl cluster init` creates a cluster.")
            .advise(
                "If there was one, check the volumes first, and give --snapshot or --from-archive.",
            );
    } else {
        out.problem("No member that answers has data.");
    }
}

/// Checks that each member runs at its URL in the member table, and that each running member is in
/// the table.
fn table(view: &View<'_>, out: &mut Judgment) {
    for row in view.table {
        let stored = row.peer_urls.join(",");
        let answers = || row.peer_urls.iter().filter_map(|url| view.survey.answers.get(url));
        if let Some(url) = view.url_of(row) {
            let own = view.survey.status(url).filter(|status| status.mode == Mode::AutoJoin);
            let own = own.map(|status| &status.url);
            if let Some(other) = own.into_iter().chain([url]).find(|u| !row.peer_urls.contains(u)) {
                let text = format!("the member runs at {other}, but the member table has {stored}");
                out.problem(text).about(&view.name(url));
            }
        } else if answers().any(|answer| answer.table().is_some()) {
            out.problem(format!("another member answers at its peer URL {stored}"))
                .about(&label(row));
        } else if answers().next().is_none() {
            out.add(Level::Unknown, format!("the member was not asked at {stored}"))
                .about(&label(row));
        }
    }
    for (url, member) in view.members().filter(|(_, m)| Some(m.cluster) == view.cluster) {
        if view.name_of(member.id).is_none() {
            let text = format!(
                "the member runs as {:x}, which is not in the newest member table",
                member.id
            );
            out.problem(text).about(&view.name(url));
        }
    }
}

fn list(view: &View<'_>, out: &mut Judgment) {
    let Some((_, list)) = view.lists().next() else { return };
    for entry in crate::without_vote(list, view.table) {
        // Match by name too: a member without `--auto-join` does not update its peer URL to the
        // spelling in the list.
        let votes = view.table.iter().any(|row| row.name == entry.name && !row.is_learner)
            && view.survey.status(&entry.url).is_none_or(|status| status.mode == Mode::Manual);
        if !votes && !out.faults().any(|fault| fault.member.as_ref() == Some(&entry.name)) {
            out.problem("the member is listed, but has no vote").about(&entry.name);
        }
    }
    for row in view.table.iter().filter(|row| !list.has_any_url(&row.peer_urls)) {
        let text = format!("{} is not in the list.", label(row));
        let url = view.url_of(row);
        match url.and_then(|url| view.survey.status(url)).map(|status| status.mode) {
            _ if url.is_some_and(|url| list.has_url(url)) => continue,
            Some(Mode::Observer) => continue,
            Some(Mode::AutoJoin) => out.problem(text),
            _ if row.is_learner && url.is_some() => out
                .add(Level::Warning, text)
                .advise("This learner blocks the repair of other members, unless --max-learners allows another learner."),
            _ => out.add(Level::Note, text),
        };
    }
}

fn alarms(view: &View<'_>, out: &mut Judgment) {
    let mut without_space = Vec::new();
    for reported @ (id, alarm) in view.alarms() {
        let owner = view.name_of(*id).unwrap_or_else(|| format!("{id:x}"));
        if view.may_be_disarmed(reported) {
            let text = format!(
                "Only lagging members report the alarm {alarm} of {owner}, so it may be disarmed."
            );
            out.add(Level::Unknown, text).advise(
                "If this lasts, run `etchctl alarm list` with each member as the endpoint.",
            );
            continue;
        }
        if alarm == "NOSPACE" {
            without_space.push(owner);
            continue;
        }
        let finding = match view.name_of(*id) {
            Some(name) => out
                .problem(format!("the member has the alarm {alarm}, so the cluster refuses writes"))
                .about(&name),
            None => out.problem(format!("Member {id:x} has raised the alarm {alarm}.")),
        };
        finding.emergency_if(true).advise(
            "The alarm can name an intact member. Before you replace a member, run `etchctl endpoint hashkv --cluster`.",
        );
    }
    if !without_space.is_empty() {
        without_space.sort();
        no_space(view, &without_space, out);
    }
}

/// Reports the alarm `NOSPACE` once, however many members have raised it.
fn no_space(view: &View<'_>, names: &[String], out: &mut Judgment) {
    let text = format!(
        "The space quota is full (alarm NOSPACE of {}), so the cluster refuses writes.",
        enumerate(names)
    );
    let has_etcd = view.processes.iter().any(|(_, answer)| matches!(answer, ProbeResult::Etcd(_)));
    out.problem(text).emergency_if(true).advise(if has_etcd {
        "Run `etchctl usage` to see what takes the space. Delete keys, compact the history and defragment the members \
         that run etcd, or raise --quota-backend-bytes. Then run `etchctl alarm disarm`."
    } else {
        "Run `etchctl usage` to see what takes the space. Delete keys and compact the history, or raise \
         --quota-backend-bytes. The alarm then clears itself, unless etcd or a client has raised it."
    });
}

/// Adds a note about the checks that etcd does not support. The health of a mixed cluster depends
/// only on the remaining checks.
fn unchecked(view: &View<'_>, out: &mut Judgment) {
    let mut names = [const { Vec::new() }; 2];
    for (url, answer) in &view.processes {
        match answer {
            ProbeResult::Etcd(_) if view.member(url).is_none() => names[0].push(view.name(url)),
            ProbeResult::Etcd(_) => names[1].push(view.name(url)),
            ProbeResult::Etch(_) | ProbeResult::Silent(_) => {}
        }
    }
    let missing = [
        "contact with the leader, space, certificates",
        "recent reads, self-repair, archive, space, certificates",
    ];
    for (names, what) in names.iter().zip(missing).filter(|(names, _)| !names.is_empty()) {
        let names = names.join(", ");
        out.add(Level::Note, format!("Not checked on {names} (etcd): {what}."));
    }
}
