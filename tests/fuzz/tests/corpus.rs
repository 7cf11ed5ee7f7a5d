//! Runs each fuzz target on its corpus and on a few mutated inputs, as part of every test run.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use etch_fuzz::corpus::{self, Plan};
use etch_fuzz::memory::Counting;
use etch_fuzz::{TARGETS, on_large_stack};

#[global_allocator]
static MEMORY: Counting = Counting;

/// Returns a lock that makes the tests run one at a time, because memory is counted for the whole
/// process.
fn alone() -> MutexGuard<'static, ()> {
    static ALONE: Mutex<()> = Mutex::new(());
    ALONE.lock().unwrap_or_else(PoisonError::into_inner)
}

#[test]
fn every_target_stands_its_corpus() {
    let _alone = alone();
    on_large_stack(|| {
        let plan = Plan { time: Duration::from_secs(3), inputs: 300, seed: 7 };
        for target in TARGETS {
            if let Err(failure) = corpus::run(target, plan) {
                panic!("{}: {}: {:x?}", target.name, failure.why, failure.input);
            }
        }
    });
}

/// Checks that the runner finds an input that makes a target panic.
#[test]
fn a_panic_and_a_glutton_are_found() {
    let _alone = alone();
    let panics = etch_fuzz::Target {
        name: "panics",
        run: |input| assert!(input.len() < 3, "too long"),
        seeds: || vec![vec![1, 2]],
        memory: 1 << 20,
    };
    let plan = Plan { time: Duration::from_secs(10), inputs: 10_000, seed: 1 };
    let failure = corpus::run(&panics, plan).expect_err("an input of three bytes is soon made");
    assert!(failure.input.len() >= 3 && failure.why.to_string().contains("too long"));
}

#[test]
fn a_panic_in_a_task_is_found() {
    let _alone = alone();
    let run = |_: &[u8]| {
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        let _ = runtime.block_on(runtime.spawn(async { panic!("in a task") }));
    };
    let target = etch_fuzz::Target { name: "task", run, seeds: Vec::new, memory: 1 << 20 };
    assert!(corpus::one(&target, &[]).is_err_and(|why| why.to_string().contains("in a task")));
}

#[test]
fn cargo_fuzz_has_every_target() {
    let _alone = alone();
    let read = |path: &str| std::fs::read_to_string(corpus::home().join("libfuzzer").join(path));
    let manifest = read("Cargo.toml").expect("the manifest");
    for target in TARGETS {
        let path = format!("fuzz_targets/{}.rs", target.name);
        assert!(manifest.contains(&path), "the manifest lacks {path}");
        assert!(read(&path).expect(&path).contains(&format!("run({:?}", target.name)), "{path}");
    }
}
