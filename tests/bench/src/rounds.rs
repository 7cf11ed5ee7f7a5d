//! Compares a benchmark's rounds with its targets, and decides whether another round is needed.

use crate::measure::Measure;
use crate::rows::{Aim, Row};

/// The results of one round, as `(metric, etcd's value, etch's value)`.
pub type Round = Vec<(Measure, f64, f64)>;

/// A benchmark whose rounds disagree runs at most this multiple of the requested number of rounds.
pub const MOST: usize = 3;

/// How many rounds meet an aim, and how many miss it.
pub fn tally(rounds: &[Round], measure: Measure, aim: Aim) -> (usize, usize) {
    let figures = rounds.iter().flatten().filter(|figure| figure.0 == measure);
    let judged = figures.map(|(_, etcd, etch)| aim.judges(*etch, etch / etcd));
    let (met, missed): (Vec<f64>, Vec<f64>) =
        judged.filter(|figure| figure.is_finite()).partition(|figure| aim.is_met_by(*figure));
    (met.len(), missed.len())
}

/// Returns whether the benchmark needs more rounds: some rounds meet one of its performance targets, others
/// miss that target, and the two counts differ by less than `lead`. Close to a target, noise decides the
/// median of a few rounds. The rule is symmetric: one good round among bad rounds also causes more rounds.
pub fn disagree(row: &Row, rounds: &[Round], lead: usize) -> bool {
    row.aims.iter().any(|(measure, aim)| {
        let (met, missed) = tally(rounds, *measure, *aim);
        met > 0 && missed > 0 && met.abs_diff(missed) < lead
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_goes_on_until_one_side_leads() {
        let row = Row {
            name: "x",
            about: "does x",
            aims: &[(Measure::Rate, Aim::AtLeast(1.0)), (Measure::Cpu, Aim::AtMost(0.5))],
            run: |_, _| Ok(Vec::new()),
        };
        let goes_on = |cpu: &[f64]| {
            let round = |cpu: &f64| vec![(Measure::Rate, 1.0, 2.0), (Measure::Cpu, 10.0, *cpu)];
            disagree(&row, &cpu.iter().map(round).collect::<Vec<_>>(), 3)
        };
        for (good, bad) in [(4.0, 6.0), (6.0, 4.0)] {
            assert!(!goes_on(&[good, good, good]));
            assert!(goes_on(&[good, bad, good]));
            assert!(goes_on(&[good, bad, good, good]));
            assert!(!goes_on(&[good, bad, good, good, good]));
            assert!(!goes_on(&[good]), "loads that failed are not made up for");
        }
        assert!(!goes_on(&[4.0, f64::NAN, 4.0]), "what was not measured is no miss");
    }
}
