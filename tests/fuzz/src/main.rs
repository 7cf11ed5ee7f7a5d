//! The fuzzer for stable Rust, which `cargo xtask fuzz` calls. It runs each target on its corpus,
//! and then on mutated inputs.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{anyhow, bail};
use etch_fuzz::corpus::{self, Plan};
use etch_fuzz::memory::Counting;
use etch_fuzz::{TARGETS, Target, on_large_stack, target};

#[global_allocator]
static MEMORY: Counting = Counting;

const HELP: &str = "\
usage: etch-fuzz [--seconds N] [--inputs N] [--seed N] [--target NAME]... [FILE]...

  --seconds N    how long inputs are made for each target (3)
  --inputs N     how many at the most
  --seed N       what they are made from (1)
  --target NAME  this target alone; may be repeated
  FILE           runs these inputs alone, for one target
";

struct Asked {
    plan: Plan,
    targets: Vec<&'static Target>,
    files: Vec<String>,
}

fn main() -> ExitCode {
    let asked = match read_arguments() {
        Ok(asked) => asked,
        Err(why) => {
            eprint!("{why}{HELP}");
            return ExitCode::from(2);
        }
    };
    // Silence the default panic output. The runner prints each panic together with its input.
    std::panic::set_hook(Box::new(|_| {}));
    let mut outcome = Ok(());
    on_large_stack(|| {
        outcome = if asked.files.is_empty() { fuzz(&asked) } else { replay(&asked) };
    });
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            eprintln!("fuzz: {why}");
            ExitCode::FAILURE
        }
    }
}

fn read_arguments() -> anyhow::Result<Asked> {
    let plan = Plan { time: Duration::from_secs(3), inputs: u64::MAX, seed: 1 };
    let mut asked = Asked { plan, targets: Vec::new(), files: Vec::new() };
    let mut args = std::env::args().skip(1);
    while let Some(arg) = args.next() {
        let mut number = || -> anyhow::Result<u64> {
            let text = args.next().unwrap_or_default();
            text.parse().map_err(|_| anyhow!("{arg} takes a number\n"))
        };
        match arg.as_str() {
            "--seconds" => asked.plan.time = Duration::from_secs(number()?),
            "--inputs" => asked.plan.inputs = number()?,
            "--seed" => asked.plan.seed = number()?,
            "--target" => {
                let name = args.next().unwrap_or_default();
                let names: Vec<&str> = TARGETS.iter().map(|t| t.name).collect();
                let none = format!("no such target; there are {}\n", names.join(", "));
                asked.targets.push(target(&name).ok_or_else(|| anyhow!(none))?);
            }
            other if other.starts_with('-') => bail!(""),
            file => asked.files.push(file.into()),
        }
    }
    if asked.targets.is_empty() {
        asked.targets = TARGETS.iter().collect();
    }
    Ok(asked)
}

fn fuzz(asked: &Asked) -> anyhow::Result<()> {
    for target in &asked.targets {
        let began = Instant::now();
        match corpus::run(target, asked.plan) {
            Ok(count) => {
                println!("fuzz: {}: {count} inputs in {:.1?}", target.name, began.elapsed())
            }
            Err(failure) => {
                let path = corpus::keep(target, &failure.input)?;
                let why = failure.why;
                let bytes = failure.input.len();
                let path = path.display();
                bail!("{}: {why}\n  {bytes} bytes, kept in {path}", target.name);
            }
        }
    }
    Ok(())
}

fn replay(asked: &Asked) -> anyhow::Result<()> {
    let [target] = asked.targets[..] else { bail!("files are for one target") };
    for file in &asked.files {
        let input = std::fs::read(file).map_err(|e| anyhow!("{file}: {e}"))?;
        corpus::one(target, &input).map_err(|why| anyhow!("{file}: {why}"))?;
    }
    Ok(())
}
