//! Parses a command line into its command, flags and positional arguments.

use crate::command::{Command, Program};
use crate::flag::{Flag, usages};
use crate::suggest;

/// The command that a command line selects, with its parent commands and the remaining words.
pub(crate) struct Selection<'p> {
    /// The commands from the root down to the selected command.
    pub path: Vec<&'p Command>,
    /// The words other than command names: the flags and positional arguments.
    pub rest: Vec<String>,
}

/// Flags and arguments of a command.
#[derive(Debug)]
pub(crate) struct Parsed {
    pub flags: Vec<Flag>,
    pub args: Vec<String>,
    pub dash: Option<usize>,
    pub warnings: Vec<String>,
}

/// A usage error in a command line.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct UsageError {
    pub why: String,
    /// The known flag to suggest in place of an unknown flag.
    pub meant: Option<&'static str>,
}

impl UsageError {
    pub fn new(why: String) -> Self {
        Self { why, meant: None }
    }
}

impl<'p> Selection<'p> {
    pub fn command(&self) -> &'p Command {
        self.path.last().expect("the root at the least")
    }

    /// Returns how many of [`flags`](Self::flags) the command defines itself. These flags come
    /// before the inherited flags.
    pub fn own_flags(&self) -> usize {
        own_flags(self.command()).len()
    }

    /// Returns the command's own flags, followed by the persistent flags of its parent commands.
    pub fn flags(&self) -> Vec<Flag> {
        let command = self.command();
        let mut flags = own_flags(command);
        for above in &self.path[..self.path.len() - 1] {
            let new = above.persistent.iter().filter(|f| !has(&flags, f.name)).cloned();
            flags.extend(new.collect::<Vec<_>>());
        }
        flags
    }

    /// Returns the help lines for the command's own flags, and the help lines for its inherited
    /// flags.
    pub fn usages(&self, with_help: bool) -> (String, String) {
        let own = own_flags(self.command());
        let own = own.iter().filter(|f| with_help || f.name != "help");
        let above = &self.path[..self.path.len() - 1];
        (usages(own), usages(above.iter().flat_map(|c| c.persistent.iter())))
    }
}

fn own_flags(command: &Command) -> Vec<Flag> {
    let mut flags = command.flags.clone();
    flags.extend(command.persistent.iter().cloned());
    if !has(&flags, "help") {
        let help: &'static str = help_of(command.name());
        let letter_is_free = !flags.iter().any(|f| f.short == Some('h'));
        let flag = Flag::switch("help", help);
        flags.push(if letter_is_free { flag.short('h') } else { flag });
    }
    flags
}

/// Returns `help for NAME`. The string is leaked to make it `'static`, which happens only a few
/// times in one invocation.
fn help_of(name: &str) -> &'static str {
    Box::leak(format!("help for {name}").into_boxed_str())
}

fn has(flags: &[Flag], name: &str) -> bool {
    flags.iter().any(|f| f.name == name)
}

/// Finds the command that `words` select. A command's name may be abbreviated to a unique prefix.
pub(crate) fn find<'p>(root: &'p Command, words: &[String]) -> Selection<'p> {
    let mut found = Selection { path: vec![root], rest: words.to_vec() };
    loop {
        let flags = found.flags();
        let plain = without_flags(&found.rest, &flags);
        let Some(at) = plain.first().copied() else { return found };
        let Some(next) = child(found.command(), &found.rest[at]) else { return found };
        found.rest.remove(at);
        found.path.push(next);
    }
}

/// Returns the indexes of the words before `--` that are neither flags nor flag values.
pub(crate) fn without_flags(words: &[String], flags: &[Flag]) -> Vec<usize> {
    let mut plain = Vec::new();
    let mut at = 0;
    while at < words.len() {
        let word = words[at].as_str();
        if word == "--" {
            break;
        }
        if takes_next(word, flags) {
            // At most the flag's value follows, so no positional argument is left.
            if at + 2 >= words.len() {
                break;
            }
            at += 1;
        } else if !word.is_empty() && !word.starts_with('-') {
            plain.push(at);
        }
        at += 1;
    }
    plain
}

/// Returns whether `word` is a flag that takes the next word as its value.
pub(crate) fn takes_next(word: &str, flags: &[Flag]) -> bool {
    if word.contains('=') {
        return false;
    }
    if let Some(name) = word.strip_prefix("--") {
        return !flags.iter().any(|f| f.name == name && f.is_switch());
    }
    match word.strip_prefix('-') {
        Some(rest) if rest.chars().count() == 1 => {
            !flags.iter().any(|f| f.short == rest.chars().next() && f.is_switch())
        }
        Some(rest) => single_dash(rest, flags).is_some_and(|(flag, _)| !flags[flag].is_switch()),
        None => false,
    }
}

/// Matches a long flag written with a single dash, as Go's `flag` package allows. Returns the
/// flag's index, and the value after `=` if there is one. Shorthands take precedence: a word that
/// begins with a shorthand letter does not match.
fn single_dash<'w>(word: &'w str, flags: &[Flag]) -> Option<(usize, Option<&'w str>)> {
    let letter = word.chars().next()?;
    if flags.iter().any(|f| f.short == Some(letter)) {
        return None;
    }
    let (name, value) = match word.split_once('=') {
        Some((name, value)) => (name, Some(value)),
        None => (word, None),
    };
    Some((flags.iter().position(|f| f.name == name)?, value))
}

/// Returns the subcommand that has `word` as its name or alias, or else the only subcommand that
/// `word` abbreviates.
pub(crate) fn child<'p>(command: &'p Command, word: &str) -> Option<&'p Command> {
    if let Some(found) = command.children.iter().find(|c| c.is_called(word)) {
        return Some(found);
    }
    let begins = |c: &&Command| {
        c.name().starts_with(word) || c.aliases.iter().any(|alias| alias.starts_with(word))
    };
    let mut near = command.children.iter().filter(|c| !c.own).filter(begins);
    near.next().filter(|_| near.next().is_none())
}

/// Builds the error for an unknown command, with suggestions of similar commands.
pub(crate) fn unknown_command(
    program: &Program,
    word: &str,
    path: &str,
    command: &Command,
) -> UsageError {
    let mut text =
        format!("unknown command {} for {}", etch_gotext::quote(word), etch_gotext::quote(path));
    // etcd's tools do not suggest `del` for `delete`.
    let is_short_for_word = |name: &str| program.has_own_name() && word.starts_with(name);
    let mut near: Vec<String> = command
        .children
        .iter()
        .filter(|c| {
            c.is_listed() && (suggest::is_near(word, c.name()) || is_short_for_word(c.name()))
        })
        .map(|c| c.name().to_owned())
        .collect();
    if program.has_own_name() {
        // The word can be a subcommand whose group is missing, as `status` for `endpoint status`.
        let has_word = |group: &&Command| {
            group.is_listed() && group.children.iter().any(|c| c.is_listed() && c.name() == word)
        };
        let groups = command.children.iter().filter(has_word);
        near.extend(groups.map(|group| format!("{} {word}", group.name())));
    }
    if !near.is_empty() {
        text.push_str("\n\nDid you mean this?\n");
        near.iter().for_each(|name| text.push_str(&format!("\t{name}\n")));
    }
    UsageError::new(text)
}

/// Parses `words` into flag values and positional arguments.
pub(crate) fn parse(mut flags: Vec<Flag>, words: &[String]) -> Result<Parsed, UsageError> {
    let mut args = Vec::new();
    let mut dash = None;
    let mut warnings = Vec::new();
    let mut words = words.iter();
    while let Some(word) = words.next() {
        if word == "--" {
            dash = Some(args.len());
            args.extend(words.by_ref().cloned());
        } else if let Some(long) = word.strip_prefix("--") {
            long_flag(long, &mut flags, &mut words, &mut warnings)?;
        } else if word.len() > 1 && word.starts_with('-') {
            short_flags(&word[1..], &mut flags, &mut words, &mut warnings)?;
        } else {
            args.push(word.clone());
        }
    }
    Ok(Parsed { flags, args, dash, warnings })
}

type Words<'w> = std::slice::Iter<'w, String>;

fn long_flag(
    word: &str,
    flags: &mut [Flag],
    rest: &mut Words<'_>,
    warnings: &mut Vec<String>,
) -> Result<(), UsageError> {
    if word.starts_with(['-', '=']) {
        return Err(UsageError::new(format!("bad flag syntax: --{}", without_password(word))));
    }
    let (name, value) = match word.split_once('=') {
        Some((name, value)) => (name, Some(value)),
        None => (word, None),
    };
    let Some(flag) = flags.iter_mut().find(|f| f.name == name) else {
        let meant = suggest::nearest(name, flags.iter().map(|flag| flag.name));
        return Err(UsageError { why: format!("unknown flag: --{name}"), meant });
    };
    let value = match value {
        Some(value) => value,
        None if flag.is_switch() => flag.bare,
        None => match rest.next() {
            Some(next) => next,
            None => return Err(UsageError::new(format!("flag needs an argument: --{name}"))),
        },
    };
    set(flag, value, warnings)
}

/// Parses a word with a single dash: one or more shorthands (`-w json`, `-wjson`, `-w=json`), or a
/// long flag.
fn short_flags(
    word: &str,
    flags: &mut [Flag],
    rest: &mut Words<'_>,
    warnings: &mut Vec<String>,
) -> Result<(), UsageError> {
    if single_dash(word, flags).is_some() {
        return long_flag(word, flags, rest, warnings);
    }
    let mut letters = word;
    while let Some(letter) = letters.chars().next() {
        let behind = &letters[letter.len_utf8()..];
        let Some(flag) = flags.iter_mut().find(|f| f.short == Some(letter)) else {
            return Err(UsageError::new(format!(
                "unknown shorthand flag: '{letter}' in -{}",
                without_password(letters)
            )));
        };
        if let Some(value) = behind.strip_prefix('=').filter(|value| !value.is_empty()) {
            return set(flag, value, warnings);
        }
        if flag.is_switch() {
            set(flag, flag.bare, warnings)?;
            letters = behind;
            continue;
        }
        let value = if behind.is_empty() { rest.next().map(String::as_str) } else { Some(behind) };
        let Some(value) = value else {
            return Err(UsageError::new(format!(
                "flag needs an argument: '{letter}' in -{letters}"
            )));
        };
        return set(flag, value, warnings);
    }
    Ok(())
}

/// Returns a malformed flag for an error message, without a value that may be a password. Other
/// programs take `-pPASSWORD` and `-uUSER:PASSWORD`.
fn without_password(word: &str) -> String {
    let name = word.trim_start_matches('-');
    if name.len() > 1 && name.starts_with(['p', 'u']) {
        return format!("{}***", &word[..=word.len() - name.len()]);
    }
    match word.split_once('=') {
        Some((name, _)) if !name.is_empty() => format!("{name}=***"),
        _ => word.to_owned(),
    }
}

fn set(flag: &mut Flag, value: &str, warnings: &mut Vec<String>) -> Result<(), UsageError> {
    flag.set(value).map_err(|why| {
        let name = match flag.short {
            Some(letter) => format!("-{letter}, --{}", flag.name),
            None => format!("--{}", flag.name),
        };
        UsageError::new(format!(
            "invalid argument {} for \"{name}\" flag: {why}",
            etch_gotext::quote(value)
        ))
    })?;
    if !flag.deprecated.is_empty() {
        warnings.push(format!("Flag --{} has been deprecated, {}", flag.name, flag.deprecated));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flag::Value;

    fn flags() -> Vec<Flag> {
        vec![
            Flag::text("write-out", "simple", "form").short('w'),
            Flag::switch("prefix", "all that begin so"),
            Flag::switch("verbose", "more").short('v'),
            Flag::int("limit", 0, "at the most"),
            Flag::list("endpoints", &["127.0.0.1:2379"], "where"),
        ]
    }

    fn words(line: &str) -> Vec<String> {
        line.split(' ').filter(|w| !w.is_empty()).map(str::to_owned).collect()
    }

    fn value(parsed: &Parsed, name: &str) -> Value {
        parsed.flags.iter().find(|f| f.name == name).expect("a flag").value.clone()
    }

    #[test]
    fn every_way_to_give_a_value() {
        for line in ["-w json", "-wjson", "-w=json", "--write-out json", "--write-out=json"] {
            let parsed = parse(flags(), &words(line)).expect(line);
            assert_eq!(value(&parsed, "write-out"), Value::Text("json".into()), "{line}");
        }
        let parsed = parse(flags(), &words("a -vw json --prefix=false b -endpoints x,y -- -z"));
        let parsed = parsed.expect("right");
        assert_eq!(parsed.args, ["a", "b", "-z"]);
        assert_eq!(parsed.dash, Some(2));
        assert_eq!(value(&parsed, "verbose"), Value::Switch(true));
        assert_eq!(value(&parsed, "endpoints"), Value::List(vec!["x".into(), "y".into()]));
    }

    #[test]
    fn what_is_wrong_is_said_in_the_words_that_scripts_know() {
        let rows = [
            ("--nope", "unknown flag: --nope"),
            ("-z", "unknown shorthand flag: 'z' in -z"),
            ("-vz", "unknown shorthand flag: 'z' in -z"),
            ("-psecret", "unknown shorthand flag: 'p' in -p***"),
            ("-dest-pasword=secret", "unknown shorthand flag: 'd' in -dest-pasword=***"),
            ("---user=a:secret", "bad flag syntax: ---u***"),
            ("-w", "flag needs an argument: 'w' in -w"),
            ("--limit", "flag needs an argument: --limit"),
            ("--=x", "bad flag syntax: --=x"),
            (
                "--limit=x",
                "invalid argument \"x\" for \"--limit\" flag: strconv.ParseInt: parsing \"x\": invalid syntax",
            ),
        ];
        for (line, want) in rows {
            let wrong = parse(flags(), &words(line)).expect_err(line);
            assert_eq!(wrong.why, want, "{line}");
        }
    }
}
