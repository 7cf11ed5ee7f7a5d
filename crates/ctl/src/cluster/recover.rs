//! `cluster recover`: shows the plan, has it confirmed, and sends it to the chosen member.

use std::io::{BufRead as _, IsTerminal as _, stdin};

use bytes::Bytes;
use etch_cli::columns::{left_aligned, visible};
use etch_cli::{Failure, Matches, print, print_line};
use etch_cluster::{
    Entry, MemberStatus, Plan, ProbeResult, RECOVER_PATH, ReasonKind, RecoverRequest, Status,
    Survey, enumerate, plan_recovery,
};
use etch_gotext::escape_controls_in_lines;
use etch_raft_transport::BoxError;
use http::{Request, StatusCode};
use http_body_util::{BodyExt as _, Full};

use super::copies::{self, Copies};
use super::peers::CommandResponse;
use super::peers::Peers;
use super::{auth, votes};
use crate::display::cluster_status::wrap;
use crate::exit;
use crate::wait::{Attempt, Wait};

/// Runs the `cluster recover` command.
pub fn run(matches: &Matches) -> Result<(), Failure> {
    let peers = Peers::new(matches)?;
    let survey = peers.survey().map_err(Attempt::give_up)?;
    let plan = plan_recovery(&survey);
    let chosen = plan.as_ref().ok().and_then(|plan| data_of(survey.status(&plan.url)?));
    let copies = Copies {
        replicas: survey.searching_replicas(),
        archive: chosen.and_then(|chosen| copies::read_archive(&peers, &survey, chosen.cluster)),
    };
    print(survivors(&survey, plan.as_ref().ok(), copies.rows(chosen)).as_bytes())?;
    let plan = plan.map_err(|why| unchanged(why.to_string()))?;
    let name = survey.name(&plan.url);
    print(escape_controls_in_lines(&consequences(&survey, &plan)).as_bytes())?;
    for advice in chosen.iter().flat_map(|chosen| copies.recovery_advice(name, chosen)) {
        print(wrap(&advice).as_bytes())?;
    }
    confirm(matches.text("confirm"), &plan, name)?;
    send(&peers, &plan, name)?;
    let wait = Wait::always(matches);
    wait.retry(|| check_recovered(&peers.survey()?, &plan))?;
    super::say(&format!("Recovered the cluster on {name}."))?;
    let silent = survey.silent();
    let answering = survey.list.entries().iter().filter(|e| !silent.contains(&e.name.as_str()));
    votes::wait(&peers, wait, &plan.url, &answering.cloned().collect::<Vec<Entry>>())?;
    let rejoins =
        |name| super::say(&format!("{name} joins by itself when it starts with --auto-join."));
    silent.into_iter().try_for_each(rejoins)
}

fn unchanged(why: impl Into<String>) -> Failure {
    Failure::new(exit::ERROR, "nothing was changed").because(why)
}

/// Returns the member that a process runs or stores.
fn data_of(status: &Status) -> Option<&MemberStatus> {
    status.member.as_ref().or(status.stored.as_ref())
}

/// Formats a table of all members, with the term and index of their last log entries. The rows of
/// the `other_copies` follow.
fn survivors(survey: &Survey, plan: Option<&Plan>, other_copies: Vec<Vec<String>>) -> String {
    let row = |(url, answer): (&String, &ProbeResult)| {
        let state = match answer {
            ProbeResult::Silent(_) => "no answer",
            ProbeResult::Etcd(_) => "runs etcd",
            ProbeResult::Etch(status) => status.state.name(),
        };
        let member = answer.status().and_then(data_of);
        let [term, index] = [member.map(|m| m.last_term), member.map(|m| m.last_index)]
            .map(|number| number.map_or("-".into(), |number| number.to_string()));
        let mark = match plan.filter(|plan| plan.url == *url) {
            Some(plan) if plan.passed_over.is_empty() => "<- most advanced",
            Some(_) => "<- most advanced intact member",
            None => "",
        };
        vec![visible(survey.name(url).as_bytes()), state.into(), term, index, mark.into()]
    };
    let mut rows: Vec<_> = survey.answers.iter().map(row).collect();
    rows.sort();
    rows.extend(other_copies);
    left_aligned(&["NAME", "STATE", "TERM", "INDEX", ""], rows)
}

fn consequences(survey: &Survey, plan: &Plan) -> String {
    let name = survey.name(&plan.url);
    let lost = enumerate(&plan.lost);
    let mut lines = vec![
        format!(
            "{name} becomes the only voter, and the others join it again with a copy of its data."
        ),
        format!("Acknowledged writes that only {lost} had will be lost."),
    ];
    lines.extend(plan.passed_over.iter().map(|(damaged, index)| {
        format!(
            "{damaged} is damaged, and its log ends at index {index}: acknowledged writes after index {} will be lost too. \
             To keep a copy of them, first stop {damaged} and run `etchutl salvage` on its data directory.",
            plan.last.1
        )
    }));
    let is_silent =
        |(_, answer): &(&String, &ProbeResult)| matches!(answer, ProbeResult::Silent(_));
    let silent: Vec<_> = survey
        .answers
        .iter()
        .filter(is_silent)
        .map(|(url, _)| survey.name(url).to_owned())
        .collect();
    if !silent.is_empty() {
        let verb = if silent.len() == 1 { "is" } else { "are" };
        lines.push(format!(
            "Make sure that {} {verb} off, not just unreachable.",
            enumerate(&silent)
        ));
    }
    format!("\n{}", lines.iter().map(|line| wrap(line)).collect::<String>())
}

fn confirm(code: &str, plan: &Plan, name: &str) -> Result<(), Failure> {
    if code == plan.code {
        return Ok(());
    }
    if code.is_empty() && stdin().is_terminal() {
        let question = format!("Recover the cluster on {name}? Type yes to continue: ");
        print(escape_controls_in_lines(&question).as_bytes())?;
        let mut line = String::new();
        let is_yes = etch_cli::stdio::stdin().read_line(&mut line).is_ok() && line.trim() == "yes";
        return if is_yes { Ok(()) } else { Err(unchanged("the answer was not yes")) };
    }
    print_line(&format!("To go on, repeat with --confirm {}", plan.code))?;
    Err(unchanged(match code {
        "" => "the recovery is not confirmed".to_owned(),
        code => format!("{code} is not the code of these survivors"),
    }))
}

/// Sends the recovery request to the chosen member. Root's password is sent only if the member asks
/// for it.
fn send(peers: &Peers, plan: &Plan, name: &str) -> Result<(), Failure> {
    let post = |password| {
        let request = RecoverRequest { code: plan.code.clone(), password };
        let json = serde_json::to_vec(&request).map_err(|why| unchanged(why.to_string()))?;
        let body = Full::new(Bytes::from(json)).map_err(BoxError::from);
        peers.post(&plan.url, Request::post(RECOVER_PATH), body).map_err(|why| {
            let text = format!(
                "{name} did not answer; `etchctl cluster status` shows whether it has recovered"
            );
            Failure::new(exit::ERROR, text).because(why.to_string())
        })
    };
    let mut answer = post(None)?;
    if answer.status == StatusCode::UNAUTHORIZED {
        let missing =
            || unchanged("authentication is enabled: give root's password with --user root");
        answer = post(Some(auth::root_password(&peers.parts)?.ok_or_else(missing)?))?;
    }
    match answer {
        CommandResponse { status: StatusCode::OK, .. } => Ok(()),
        CommandResponse { why, .. } => Err(unchanged(format!("{name}: {why}"))),
    }
}

/// Checks whether the recovery has finished. The chosen member responds to the request before it
/// rewrites its files, so it is done only once it is the leader.
fn check_recovered(survey: &Survey, plan: &Plan) -> Result<(), Attempt> {
    let name = survey.name(&plan.url);
    let status = survey.status(&plan.url);
    if let Some(reason) = status.and_then(|status| status.reason_of(ReasonKind::RecoveryFailed)) {
        return Err(Attempt::permanent(Failure::new(exit::ERROR, format!("{name}: {reason}"))));
    }
    if status.and_then(|status| status.member.as_ref()).is_some_and(|us| us.leader != 0) {
        return Ok(());
    }
    let text = format!("{name} is still recovering the cluster");
    Err(Attempt::temporary(Failure::new(exit::ERROR, text)))
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::{empty, etch, silent, survey, voter};
    use super::*;

    #[test]
    fn the_plan_shows_the_choice_and_what_may_be_lost() {
        let survey = survey([silent(), etch(voter("b", 0, 9120)), etch(empty("c"))]);
        let plan = plan_recovery(&survey).expect("a plan");
        let want = "\
NAME  STATE      TERM  INDEX
a     no answer  -     -
b     voter      4     9120   <- most advanced
c     empty      -     -

b becomes the only voter, and the others join it again with a copy of its data.
Acknowledged writes that only a and c had will be lost.
Make sure that a is off, not just unreachable.
";
        assert_eq!(
            survivors(&survey, Some(&plan), Vec::new()) + &consequences(&survey, &plan),
            want
        );
    }

    #[test]
    fn waiting_ends_when_the_member_leads_or_has_failed() {
        let with = |status| survey([silent(), etch(status), silent()]);
        let plan = plan_recovery(&with(voter("b", 0, 7))).expect("a plan");
        let check = |status| check_recovered(&with(status), &plan).map_err(|a| a.is_temporary);
        assert_eq!(check(voter("b", 0, 7)), Err(true));
        assert_eq!(check(voter("b", 2, 9)), Ok(()));
        for (reason, reason_kind, is_temporary) in [
            ("no space", ReasonKind::RecoveryFailed, false),
            ("recovery has failed: no space", ReasonKind::Other, true),
        ] {
            let status = Status { reason: Some(reason.into()), reason_kind, ..voter("b", 0, 7) };
            assert_eq!(check(status), Err(is_temporary));
        }
    }
}
