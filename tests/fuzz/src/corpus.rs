//! Loads a target's corpus from `tests/fuzz/corpus/<target>/`, and runs the target on each corpus
//! input and then on mutated inputs.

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

/// A target may allocate this multiple of its input's size, in addition to [`Target::memory`].
const TIMES: usize = 64;
/// The time limit for one input.
const SLOW: Duration = Duration::from_secs(10);

/// The limits and the random seed for fuzzing one target.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    /// The time limit for mutated inputs. The whole corpus is run regardless of this limit.
    pub time: Duration,
    /// The maximum number of mutated inputs.
    pub inputs: u64,
    /// The seed of the random mutations.
    pub seed: u64,
}

/// An input on which a target has panicked, or has exceeded its limit of memory or time.
#[derive(Debug)]
pub struct Failure {
    /// The input that caused the failure.
    pub input: Vec<u8>,
    /// The panic message, or the limit that was exceeded.
    pub why: anyhow::Error,
}

/// The directory of this crate.
pub fn home() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).into()
}

/// Returns a target's seed inputs, the empty input, and the files in its corpus directory.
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

/// Runs the target on one input. Fails if the target panics, or exceeds its limit of memory or
/// time.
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

/// Runs the target on its corpus, and then on mutated inputs. Returns the number of inputs.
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

/// Saves a failing input in the target's corpus directory, so that later runs repeat it.
pub fn keep(target: &Target, input: &[u8]) -> io::Result<PathBuf> {
    let dir = home().join("corpus").join(target.name);
    fs::create_dir_all(&dir)?;
    let path = dir.join(format!("crash-{:08x}", crc32c::crc32c(input)));
    fs::write(&path, input)?;
    Ok(path)
}
