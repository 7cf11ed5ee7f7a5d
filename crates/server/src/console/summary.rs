//! Describes in plain words the state of each member, and what the members that do not work mean
//! for the cluster.

use etch_cluster::health::{Finding, Level};
use etch_cluster::{ProbeResult, State, Status, enumerate};
use serde::Serialize;

use super::cluster::Line;

/// The state of a member as the console shows it. The JSON form is the label in the member table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub enum Condition {
    /// The peer port does not answer.
    #[default]
    Down,
    Damaged,
    /// The member refuses clients because a majority has other keys.
    #[serde(rename = "Different data")]
    Diverged,
    /// The process does not use its data directory until the operator acts.
    #[serde(rename = "Needs attention")]
    Held,
    Removed,
    #[serde(rename = "No data")]
    Empty,
    Joining,
    Starting,
    #[serde(rename = "Catching up")]
    CatchingUp,
    #[serde(rename = "No leader")]
    Leaderless,
    Working,
}

impl Condition {
    /// Derives the condition from the answer of a member's peer port.
    pub fn of(answer: Option<&ProbeResult>) -> Self {
        match answer {
            None | Some(ProbeResult::Silent(_)) => Self::Down,
            Some(ProbeResult::Etcd(_)) => Self::Working,
            Some(ProbeResult::Etch(status)) => Self::of_status(status),
        }
    }

    fn of_status(status: &Status) -> Self {
        match (status.state, &status.member) {
            (State::Damaged, _) => Self::Damaged,
            (State::Held, _) => Self::Held,
            (State::Removed, _) => Self::Removed,
            (State::Empty, _) => Self::Empty,
            (State::Joining, _) => Self::Joining,
            (State::Starting, _) | (_, None) => Self::Starting,
            (_, Some(member)) if member.damage().is_some() => Self::Damaged,
            (_, Some(member)) if member.withheld().is_some() => Self::Diverged,
            (_, Some(member)) if member.leader == 0 => Self::Leaderless,
            // A learner without `--auto-join` has no reason: it stays a learner until the operator
            // promotes it.
            (State::Learner, _) if status.mode.joins_by_itself() => Self::CatchingUp,
            _ => Self::Working,
        }
    }

    /// Returns a sentence that says that the members `names` are in this condition.
    fn sentence(self, names: &[String]) -> String {
        let (is, has) = if names.len() == 1 { ("is", "has") } else { ("are", "have") };
        let (verb, rest) = match self {
            Self::Down => (is, "down"),
            Self::Damaged => (has, "damaged data"),
            Self::Diverged => (has, "different data than the majority"),
            Self::Held => (is, "waiting for an administrator"),
            Self::Removed => (has, "been removed from the cluster"),
            Self::Empty => (has, "no data"),
            Self::Joining => (is, "waiting to join the cluster"),
            Self::Starting => (is, "starting"),
            Self::CatchingUp => (is, "catching up with the cluster"),
            Self::Leaderless => (has, "no contact with a leader"),
            Self::Working => (is, "working"),
        };
        format!("{} {verb} {rest}.", enumerate(names))
    }
}

/// Returns the console's headline if some member does not work. `findings` must begin with the most
/// severe finding, whose advice the headline repeats.
pub fn headline(lines: &[Line], findings: &[Finding]) -> Option<Finding> {
    let worst = findings.first().filter(|finding| finding.level <= Level::Unknown)?;
    let mut affected: Vec<&Line> = lines.iter().filter(|l| l.state != Condition::Working).collect();
    if affected.is_empty() {
        return None;
    }
    let spare = spare_voters(lines);
    // Without a quorum, the last sentence says that there is no leader.
    affected.retain(|line| spare.is_some() || line.state != Condition::Leaderless);
    affected.sort_by_key(|line| line.state);
    let sentence = |group: &[&Line]| {
        let names: Vec<String> = group.iter().map(|line| line.name.clone()).collect();
        group[0].state.sentence(&names)
    };
    let mut text: Vec<String> =
        affected.chunk_by(|a, b| a.state == b.state).map(sentence).collect();
    text.push(match spare {
        _ if worst.is_emergency => worst.to_string(),
        None => "Too few voters work, so the cluster cannot accept writes.".into(),
        Some(0) => "The cluster works, but cannot lose another member.".into(),
        Some(1) => "The cluster works, and can lose one more member.".into(),
        Some(more) => format!("The cluster works, and can lose {more} more members."),
    });
    Some(Finding {
        is_emergency: worst.is_emergency || spare.is_none(),
        member: None,
        text: text.join(" "),
        ..worst.clone()
    })
}

/// Returns how many more voters may fail before the quorum is lost, or `None` if it is lost already.
fn spare_voters(lines: &[Line]) -> Option<usize> {
    let voters = || lines.iter().filter(|line| line.is_voter);
    voters().filter(|line| line.is_in_contact).count().checked_sub(voters().count() / 2 + 1)
}

#[cfg(test)]
mod tests {
    use super::Condition::{CatchingUp, Down, Leaderless, Working};
    use super::*;

    #[test]
    fn the_headline_counts_only_voters_that_work() {
        let text = |states: &[Condition], is_emergency| {
            let line = |(state, number): (&Condition, u32)| Line {
                name: format!("m{number}"),
                state: *state,
                is_voter: *state != CatchingUp,
                is_in_contact: ![Down, Leaderless].contains(state),
                ..Line::default()
            };
            let lines: Vec<Line> = states.iter().zip(1..).map(line).collect();
            let text = "The quota is full.".into();
            let worst =
                Finding { level: Level::Problem, is_emergency, member: None, text, advice: "" };
            headline(&lines, &[worst]).map(|finding| finding.text).unwrap_or_default()
        };
        assert_eq!(text(&[Working; 3], false), "");
        assert_eq!(
            text(&[Working, Down, Working, CatchingUp], false),
            "m2 is down. m4 is catching up with the cluster. The cluster works, but cannot lose another member."
        );
        assert_eq!(
            text(&[Down, Working, Working, Working, Working], false),
            "m1 is down. The cluster works, and can lose one more member."
        );
        assert_eq!(
            text(&[Down, Down, Leaderless], false),
            "m1 and m2 are down. Too few voters work, so the cluster cannot accept writes."
        );
        assert_eq!(text(&[Down, Working, Working], true), "m1 is down. The quota is full.");
    }
}
