//! Shell completion: the scripts for each shell, and the hidden `__complete` command that the
//! scripts call to get candidates.

use crate::command::{Args, Command, Program};
use crate::flag::Flag;
use crate::help;
use crate::parse::{self, Selection, find};
use crate::streams::{Streams, say};

/// The completion directive that lets the shell fall back to file names.
const DEFAULT: u8 = 0;
/// The completion directive that stops the shell from offering file names.
const NO_FILES: u8 = 4;

/// A completion request from a shell script.
pub(crate) struct CompletionRequest<'w> {
    words: &'w [String],
    described: bool,
}

/// Returns the completion request if the first word is `__complete` or `__completeNoDesc`.
pub(crate) fn asked(words: &[String]) -> Option<CompletionRequest<'_>> {
    let (first, words) = words.split_first()?;
    match first.as_str() {
        "__complete" => Some(CompletionRequest { words, described: true }),
        "__completeNoDesc" => Some(CompletionRequest { words, described: false }),
        _ => None,
    }
}

/// Prints one line for each completion candidate, and then the directive for the shell.
pub(crate) fn answer(
    program: &Program,
    asked: CompletionRequest<'_>,
    streams: &mut Streams<'_>,
) -> u8 {
    let Some((last, before)) = asked.words.split_last() else {
        return no_words(program, streams);
    };
    let found = find(&program.root, before);
    let (offers, directive) = match unknown(&found) {
        Some(word) => {
            let arguments = before[before.iter().position(|w| w == word).unwrap_or(0)..].join(" ");
            let why = format!("unable to find a command for arguments: [{arguments}]");
            say(streams.err, &format!("[Debug] [Error] {why}\n"));
            (Vec::new(), DEFAULT)
        }
        None => offers(program, &found, last),
    };
    let mut out = String::new();
    for (name, about) in offers {
        out.push_str(&name);
        if asked.described && !about.is_empty() {
            out.push('\t');
            out.push_str(&about);
        }
        out.push('\n');
    }
    say(streams.out, &format!("{out}:{directive}\n"));
    let name = if directive == NO_FILES { "NoFileComp" } else { "Default" };
    say(streams.err, &format!("Completion ended with directive: ShellCompDirective{name}\n"));
    0
}

/// Prints the usage error for a `__complete` call without arguments.
fn no_words(program: &Program, streams: &mut Streams<'_>) -> u8 {
    let why = "Error: requires at least 1 arg(s), only received 0\n";
    let mut command = Command::new("__complete [command-line]", "", |_| Ok(()));
    command.aliases = &["__completeNoDesc"];
    let found = Selection { path: vec![&program.root, &command], rest: Vec::new() };
    let again = if program.repeats_errors { why } else { "" };
    // The usage line of `__complete` has no `[flags]` suffix.
    let usage = help::usage(program, &found, true).replacen("] [flags]", "]", 1);
    say(streams.err, &format!("{why}{usage}\n{again}"));
    1
}

/// Returns the first positional argument if it names no subcommand of the root command.
fn unknown<'f>(found: &'f Selection<'_>) -> Option<&'f String> {
    if found.path.len() > 1 {
        return None;
    }
    parse::without_flags(&found.rest, &found.flags()).first().map(|at| &found.rest[*at])
}

type Offers = Vec<(String, String)>;

fn offers(program: &Program, found: &Selection<'_>, last: &str) -> (Offers, u8) {
    let mut flags = found.flags();
    let is_root = found.path.len() == 1;
    flags.iter_mut().filter(|f| f.name == "help").for_each(|f| {
        f.hidden |= is_root && program.hide_root_help;
    });
    if let Some(flag) = flag_before(found, last, &flags) {
        let values = flag.values.iter().map(|v| ((*v).to_owned(), String::new()));
        return (values.collect(), DEFAULT);
    }
    if last.starts_with('-') {
        let (own, above) = flags.split_at(found.own_flags());
        return ([flag_names(above, last), flag_names(own, last)].concat(), NO_FILES);
    }
    let command = found.command();
    if command.name() == "help" && found.path.len() == 2 {
        let asked = find(&program.root, &found.rest);
        if unknown(&asked).is_some() {
            return (Vec::new(), NO_FILES);
        }
        return (children(asked.command(), last), NO_FILES);
    }
    if !command.children.is_empty() {
        return (children(command, last), NO_FILES);
    }
    if command.valid_args.is_empty() {
        return (Vec::new(), DEFAULT);
    }
    let valid = command.valid_args.iter().filter(|arg| arg.starts_with(last));
    (valid.map(|arg| ((*arg).to_owned(), String::new())).collect(), NO_FILES)
}

/// Returns the flag whose value is being completed, if any.
fn flag_before<'f>(found: &Selection<'_>, last: &str, flags: &'f [Flag]) -> Option<&'f Flag> {
    if let Some((name, _)) = last.strip_prefix("--").and_then(|rest| rest.split_once('=')) {
        return flags.iter().find(|f| f.name == name);
    }
    let word = found.rest.last().filter(|word| parse::takes_next(word, flags))?;
    let name = word.trim_start_matches('-');
    flags.iter().find(|f| f.name == name || f.short.is_some_and(|s| name == s.to_string()))
}

fn flag_names(flags: &[Flag], last: &str) -> Offers {
    let mut names: Offers = Vec::new();
    let mut flags: Vec<&Flag> = flags.iter().filter(|f| !f.hidden && !f.given).collect();
    flags.sort_by_key(|flag| flag.name);
    for flag in flags {
        let long = format!("--{}", flag.name);
        if long.starts_with(last) {
            names.push((long, flag.help.to_owned()));
        }
        if let Some(letter) = flag.short.filter(|_| last == "-") {
            names.push((format!("-{letter}"), flag.help.to_owned()));
        }
    }
    names
}

fn children(command: &Command, last: &str) -> Offers {
    let listed = command.children.iter().filter(|c| c.is_listed() && c.name().starts_with(last));
    let mut names: Offers = listed.map(|c| (c.name().to_owned(), c.short.to_owned())).collect();
    names.sort();
    names
}

/// The command `completion`, which prints the script for a shell.
pub fn command() -> Command {
    let usage = "completion [bash|zsh|fish|powershell]";
    let mut command = Command::new(usage, "Generate completion script", |matches| {
        let text = script(matches.program.name, &matches.args[0]);
        crate::print(text.expect("each valid argument has a script").as_bytes())
    });
    command.valid_args = &["bash", "zsh", "fish", "powershell"];
    command.hides_flags = true;
    command.args(Args::ExactlyValid(1))
}

/// Returns the program's completion script for `shell`, or `None` if the shell is not supported.
pub fn script(program: &str, shell: &str) -> Option<String> {
    let text = match shell {
        "bash" => include_str!("scripts/bash"),
        "zsh" => include_str!("scripts/zsh"),
        "fish" => include_str!("scripts/fish"),
        "powershell" => include_str!("scripts/powershell"),
        _ => return None,
    };
    Some(text.replace("PROGRAM", program))
}
