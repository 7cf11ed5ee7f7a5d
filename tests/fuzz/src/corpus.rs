//! The corpus in the repository, `tests/fuzz/corpus/<target>/`, and the runner over it: every input once, and then
//! inputs made from them. Not here: how they are made.

use std::cell::Cell;
use std::fs;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Once;
use std::time::{Duration, Instant};

use anyhow::{anyhow, bail};

use crate::mutate::{self, Chance};
use crate::{Target, memory};

/// A run may hold this many times its input, beside what its target allows.
const TIMES: usize = 64;
/// No input may take longer.
const SLOW: Duration = Duration::from_secs(10);

/// What a target is given.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    /// For how long inputs are made; the corpus is always gone through.
    pub time: Duration,
    /// How many are made at the most.
    pub inputs: u64,
    /// What they are made from.
    pub seed: u64,
}

/// An input that a target does not stand.
#[derive(Debug)]
pub struct Failure {
    /// The input.
    pub input: Vec<u8>,
    /// What went wrong.
    pub why: anyhow::Error,
}

/// The directory of this crate.
pub fn home() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).into()
}

/// The inputs of a target: its seeds, and the files of its directory.
pub fn load(target: &Target) -> io::Result<Vec<Vec<u8>>> {
    let mut inputs = (target.seeds)();
    inputs.push(Vec::new());
    let dir = home().join("corpus").join(target.name);
    if dir.is_dir() {
        let mut paths: Vec<PathBuf> =
            fs::read_dir(dir)?.map(|entry| entry.map(|e| e.path())).collect::<io::Result<_>>()?;
        paths.sort();
        for path in paths {
            inputs.push(fs::read(path)?);
        }
    }
    Ok(inputs)
}

thread_local! {
    /// The message and location of this thread's first panic during the current input.
    static PANIC: Cell<Option<String>> = const { Cell::new(None) };
}

/// Starts to record panics in [`PANIC`]. `catch_unwind` alone misses the panic of a task, because tokio catches it.
fn record_panics() {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let previous = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            PANIC.set(PANIC.take().or_else(|| Some(panic.to_string())));
            previous(panic);
        }));
    });
    PANIC.set(None);
}

/// Runs one input. An error says what went wrong.
pub fn one(target: &Target, input: &[u8]) -> anyhow::Result<()> {
    record_panics();
    let before = memory::begin();
    let began = Instant::now();
    let outcome = catch_unwind(AssertUnwindSafe(|| (target.run)(input)));
    let held = memory::peak().saturating_sub(before);
    let took = began.elapsed();
    if let Some(panic) = PANIC.take() {
        bail!(panic);
    }
    outcome.map_err(|_| anyhow!("another thread panicked"))?;
    if held > target.memory + TIMES * input.len() {
        bail!("{held} bytes of memory for {} bytes of input", input.len());
    }
    if took > SLOW {
        bail!("{took:?} for {} bytes of input", input.len());
    }
    Ok(())
}

/// Goes through the corpus, and then through what is made from it. Answers how many inputs there were.
pub fn run(target: &Target, plan: Plan) -> Result<u64, Failure> {
    let told = |input: &[u8], why| Failure { input: input.to_vec(), why };
    let corpus = load(target).map_err(|e| told(&[], anyhow!("the corpus: {e}")))?;
    for input in &corpus {
        one(target, input).map_err(|why| told(input, why))?;
    }
    let mut chance = Chance(plan.seed);
    let began = Instant::now();
    let mut count = 0;
    while count < plan.inputs && began.elapsed() < plan.time {
        let input = mutate::input(&mut chance, &corpus);
        one(target, &input).map_err(|why| told(&input, why))?;
        count += 1;
    }
    Ok(corpus.len() as u64 + count)
}

/// Keeps an input that a target does not stand, where the next run goes through it.
pub fn keep(target: &Target, input: &[u8]) -> io::Result<PathBuf> {
    let dir = home().join("corpus").join(target.name);
    fs::create_dir_all(&dir)?;
    let path = dir.join(format!("crash-{:08x}", crc32c::crc32c(input)));
    fs::write(&path, input)?;
    Ok(path)
}
