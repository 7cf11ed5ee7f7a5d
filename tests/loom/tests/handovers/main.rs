//! The handovers between a member's threads, checked with loom: `cargo xtask loom`.
//!
//! loom repeats a test with other schedules of its threads, and with the stale values that the memory
//! model allows a load to return. A wait never times out, so a lost wake-up shows as a deadlock.

mod inbox;
mod leases;
mod published;
mod watch;
mod world;

use std::process::{self, Command};
use std::{env, panic};

use etch_mutant::Mutant;
use loom::thread::{self, JoinHandle};

/// How often a schedule may interrupt a thread that could continue. `LOOM_MAX_PREEMPTIONS` overrides this.
const PREEMPTIONS_MAX: usize = 3;
/// The beginning of loom's message for threads that wait forever.
const DEADLOCK: &str = "deadlock";

/// Checks that `model` passes, and that with `mutant` it fails with a message that contains `failure`.
fn check(mutant: Mutant, failure: &str, model: fn()) {
    if env::var_os(etch_mutant::VARIABLE).is_some() {
        // Destructors that use loom's types after a failure would abort the process.
        panic::set_hook(Box::new(|panic| {
            eprintln!("{panic}");
            process::exit(1);
        }));
        return explore(model);
    }
    explore(model);
    let test = std::thread::current();
    let output = Command::new(env::current_exe().unwrap())
        .args(["--exact", test.name().unwrap(), "--nocapture"])
        .env(etch_mutant::VARIABLE, mutant.name())
        .output()
        .unwrap();
    let message = String::from_utf8_lossy(&output.stderr);
    let is_caught = !output.status.success() && message.contains(failure);
    assert!(is_caught, "{mutant:?} does not cause the failure {failure:?}: {message}");
}

fn explore(model: fn()) {
    let mut builder = loom::model::Builder::new();
    builder.preemption_bound.get_or_insert(PREEMPTIONS_MAX);
    builder.max_branches = 20_000;
    builder.check(move || spawn(model).join().unwrap());
}

/// Starts a thread of the model. loom's default stack is too small for unoptimized code.
fn spawn<T: Send + 'static>(body: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    thread::Builder::new().stack_size(1 << 17).spawn(body).unwrap()
}

#[test]
fn each_race_among_the_mutants_has_a_test() {
    let tests = concat!(
        include_str!("inbox.rs"),
        include_str!("leases.rs"),
        include_str!("published.rs"),
        include_str!("watch.rs"),
    );
    for race in Mutant::ALL.iter().filter(|mutant| mutant.is_race()) {
        assert!(tests.contains(&format!("Mutant::{race:?},")), "{race:?} has no test");
    }
}
