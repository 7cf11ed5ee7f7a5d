//! Minimizes a failing run by reducing its duration, faults and clients while it still fails. Each
//! component has its own random stream, so the remaining components behave much as before.

use crate::params::Options;
use crate::run::{Report, run};

/// The maximum number of runs spent on minimizing a failure.
const RUNS_MAX: usize = 250;

/// Returns the report of the smallest failing variant of `failing` that is found within `RUNS_MAX` runs. If no smaller
/// variant fails, runs the original options again.
pub fn shrink(failing: &Report) -> Report {
    let mut search = Search { runs: 0, best: None };
    let mut options = failing.options.clone();
    search.shorten(&mut options);
    let faults = options.faults.clone().unwrap_or_else(|| (0..failing.faults).collect());
    let fewer = search.thin(faults, |list| Options { faults: Some(list), ..options.clone() });
    options.faults = fewer.or(options.faults);
    let clients = options.clients.clone().unwrap_or_else(|| (0..failing.clients).collect());
    let fewer = search.thin(clients, |list| Options { clients: Some(list), ..options.clone() });
    options.clients = fewer.or(options.clients);
    search.shorten(&mut options);
    search.best.unwrap_or_else(|| run(&failing.options))
}

struct Search {
    runs: usize,
    best: Option<Report>,
}

impl Search {
    /// Returns whether a run with `options` fails. If so, keeps its report as the smallest failure.
    fn fails(&mut self, options: &Options) -> bool {
        if self.runs >= RUNS_MAX {
            return false;
        }
        self.runs += 1;
        let report = run(options);
        let fails = !report.violations.is_empty();
        if fails {
            self.best = Some(report);
        }
        fails
    }

    fn shorten(&mut self, options: &mut Options) {
        let mut step = options.load_ms / 2;
        while step >= 100 {
            let shorter =
                Options { load_ms: options.load_ms.saturating_sub(step), ..options.clone() };
            if shorter.load_ms > 0 && self.fails(&shorter) {
                *options = shorter;
                step = step.min(options.load_ms / 2);
            } else {
                step /= 2;
            }
        }
    }

    /// Removes chunks from `list`, largest first, while the run still fails. Returns `None` if
    /// nothing can be removed.
    fn thin(
        &mut self,
        mut list: Vec<usize>,
        with: impl Fn(Vec<usize>) -> Options,
    ) -> Option<Vec<usize>> {
        let before = list.len();
        let mut size = list.len().max(1);
        loop {
            let mut at = 0;
            while at < list.len() {
                let end = (at + size).min(list.len());
                let rest: Vec<usize> = [&list[..at], &list[end..]].concat();
                if self.fails(&with(rest.clone())) {
                    list = rest;
                } else {
                    at = end;
                }
            }
            if size == 1 {
                return (list.len() < before).then_some(list);
            }
            size = size.div_ceil(2);
        }
    }
}
