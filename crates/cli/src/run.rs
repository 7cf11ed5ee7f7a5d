//! Runs one invocation of a program: finds the command, validates its arguments, executes it,
//! prints help or errors, and returns the exit status.

use std::rc::Rc;

use crate::command::{Args, Command, Failure, Matches, Program};
use crate::parse::{self, Selection, UsageError, find};
use crate::redact;
use crate::streams::{Streams, say};
use crate::{complete, help, man};
use etch_gotext::{escape_controls_in_lines, quote};

/// Runs the command that `words` select, and returns the exit status. `words` excludes the
/// program's name.
pub fn run(program: Program, words: &[String], streams: &mut Streams<'_>) -> u8 {
    let program = Rc::new(with_help_command(program));
    if let Some(words) = complete::asked(words) {
        return complete::answer(&program, words, streams);
    }
    if words.len() == 1 && words[0] == man::COMMAND {
        say(streams.out, &man::page(&program));
        return 0;
    }
    let found = find(&program.root, words);
    let path = help::path(&program, &found);
    if let Err(UsageError { why, .. }) = check_name(&program, &found, &path) {
        say(streams.err, &format!("Error: {why}\nRun '{path} --help' for usage.\n"));
        if program.repeats_errors {
            say(streams.err, &format!("Error: {why}\n"));
        }
        return 1;
    }
    match call(&program, &found, &path, streams) {
        Ok(code) => code,
        Err(UsageError { why, meant }) => {
            let why = redact::assignments(&why);
            let usage = help::usage(&program, &found, true);
            say(streams.err, &format!("Error: {why}\n{usage}\n"));
            if program.repeats_errors {
                say(streams.err, &format!("Error: {why}\n"));
            }
            if program.explains()
                && let Some(flag) = meant
            {
                say(streams.err, &format!("Did you mean --{flag}?\n"));
            }
            1
        }
    }
}

/// Adds `help`, which every program has.
fn with_help_command(mut program: Program) -> Program {
    let mut help = Command::new("help [command]", "Help about any command", |_| Ok(()));
    help.long = format!(
        "Help provides help for any command in the application.\nSimply type {} help [path to command] for full details.",
        program.name
    )
    .into();
    help.group = program.help_group;
    program.root.children.push(help);
    program
}

/// Refuses an unknown subcommand. Under the name of etcd's tool, the command groups that etcd has
/// print their help and succeed instead, as in etcd.
fn check_name(program: &Program, found: &Selection<'_>, path: &str) -> Result<(), UsageError> {
    let command = found.command();
    let is_strict =
        found.path.len() == 1 || command.run.is_none() && (command.own || program.has_own_name());
    if !is_strict || command.children.is_empty() {
        return Ok(());
    }
    let plain = parse::without_flags(&found.rest, &found.flags());
    match plain.first().filter(|at| found.rest[**at] != "help") {
        Some(at) => Err(parse::unknown_command(program, &found.rest[*at], path, command)),
        None => Ok(()),
    }
}

fn call(
    program: &Rc<Program>,
    found: &Selection<'_>,
    path: &str,
    streams: &mut Streams<'_>,
) -> Result<u8, UsageError> {
    let command = found.command();
    if !command.deprecated.is_empty() {
        let text =
            format!("Command {} is deprecated, {}\n", quote(command.name()), command.deprecated);
        say(streams.err, &text);
    }
    let parsed = parse::parse(found.flags(), &found.rest)?;
    parsed.warnings.iter().for_each(|warning| say(streams.err, &format!("{warning}\n")));
    let matches = Matches {
        path: path.to_owned(),
        flags: parsed.flags,
        args: parsed.args,
        dash: parsed.dash,
        program: Rc::clone(program),
    };
    let Some(run) = command.run.filter(|_| !matches.is_on("help")) else {
        say(streams.out, &help::help(program, found));
        return Ok(0);
    };
    if found.path.len() == 2 && command.name() == "help" {
        return Ok(help_about(program, &matches.args, streams));
    }
    check_args(program, command, path, &matches.args)?;
    check_required(&matches)?;
    Ok(match (program.check)(&matches).and_then(|()| run(&matches)) {
        Ok(()) => 0,
        Err(Failure { code, text, cause }) => {
            let [text, cause] =
                [text, cause].map(|text| escape_controls_in_lines(&redact::assignments(&text)));
            if !text.is_empty() {
                say(streams.err, &format!("Error: {text}\n"));
            }
            // A command that exists only in etch always prints the cause, because no script written
            // for etcd parses its output.
            let is_own = found.path.iter().any(|command| command.own);
            if !cause.is_empty() && (is_own || program.explains()) {
                say(streams.err, &format!("Cause: {cause}\n"));
            }
            code
        }
    })
}

fn help_about(program: &Program, topic: &[String], streams: &mut Streams<'_>) -> u8 {
    let found = find(&program.root, topic);
    let path = help::path(program, &found);
    if check_name(program, &found, &path).is_ok() {
        say(streams.out, &help::help(program, &found));
        return 0;
    }
    let topic: Vec<String> = topic.iter().map(|word| format!("`{word}`")).collect();
    let root = Selection { path: vec![&program.root], rest: Vec::new() };
    let usage = help::usage(program, &root, false);
    say(streams.err, &format!("Unknown help topic [{}]\n{usage}", topic.join(" ")));
    0
}

fn check_args(
    program: &Program,
    command: &Command,
    path: &str,
    args: &[String],
) -> Result<(), UsageError> {
    let count = |want: usize| {
        let got = args.len();
        let text = || format!("accepts {want} arg(s), received {got}");
        if got == want { Ok(()) } else { Err(UsageError::new(text())) }
    };
    match command.args {
        Args::Any => Ok(()),
        Args::None => match args.first() {
            Some(word) => Err(parse::unknown_command(program, word, path, command)),
            None => Ok(()),
        },
        Args::Exactly(want) => count(want),
        Args::ExactlyValid(want) => {
            count(want)?;
            match args.iter().find(|arg| !command.valid_args.contains(&arg.as_str())) {
                Some(arg) => Err(UsageError::new(format!(
                    "invalid argument {} for {}",
                    quote(arg),
                    quote(path)
                ))),
                None => Ok(()),
            }
        }
    }
}

fn check_required(matches: &Matches) -> Result<(), UsageError> {
    let missing = matches.flags.iter().filter(|f| f.required && !f.given);
    let mut names: Vec<String> = missing.map(|f| quote(f.name)).collect();
    names.sort();
    if names.is_empty() {
        return Ok(());
    }
    Err(UsageError::new(format!("required flag(s) {} not set", names.join(", "))))
}
