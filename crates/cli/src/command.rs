//! The definitions of programs and commands, and the parsed flags and arguments of one invocation.

use crate::flag::{Flag, Value};
use std::borrow::Cow;
use std::fmt::Display;
use std::io::{IsTerminal as _, stderr};

use anyhow::anyhow;

/// The error of a failed command: its message and exit status.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The exit status.
    pub code: u8,
    /// The message that is printed after `Error: `. If it is empty, no error line is printed.
    pub text: String,
    /// An explanation beyond etcd's error message, printed on the last line after `Cause: `. May be
    /// empty.
    pub cause: String,
}

impl Failure {
    /// A failure with this status and text.
    pub fn new(code: u8, text: impl Display) -> Self {
        Self { code, text: text.to_string(), cause: String::new() }
    }

    /// Creates a failure with only an exit status, for an error that was already reported.
    pub fn silent(code: u8) -> Self {
        Self::new(code, "")
    }

    /// Adds an explanation of the failure's cause and remedy.
    pub fn because(self, cause: impl Into<String>) -> Self {
        Self { cause: cause.into(), ..self }
    }
}

/// The number of positional arguments that a command accepts. Most of etcd's commands accept any
/// number, and validate the arguments themselves with their own error messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Args {
    /// Any number of arguments. The first argument of the root command must still name a
    /// subcommand.
    Any,
    /// No arguments.
    None,
    /// Exactly this many arguments.
    Exactly(usize),
    /// Exactly this many arguments, each of which must be in the command's `valid_args`.
    ExactlyValid(usize),
}

/// The function that executes a command.
pub type Run = fn(&Matches) -> Result<(), Failure>;

/// A heading in the list of commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Group(pub &'static str);

/// A command and its subcommands.
#[derive(Clone, Debug)]
pub struct Command {
    /// The usage line, which begins with the command's name: `get [options] <key> [range_end]`.
    pub usage: &'static str,
    /// A one-line description for the list of commands.
    pub short: &'static str,
    /// The full description for the command's help. If it is empty, `short` is used.
    pub long: Cow<'static, str>,
    /// Help text on the features that etch adds to etcd's command. It is omitted when the program
    /// runs under the name of etcd's tool.
    pub extension: &'static str,
    /// Usage examples, which the help prints verbatim.
    pub example: &'static str,
    /// Alternative names of the command.
    pub aliases: &'static [&'static str],
    /// The heading under which the help lists the command.
    pub group: Option<Group>,
    /// Whether help and completion omit the command.
    pub hidden: bool,
    /// Whether the command exists only in etch. Such a command cannot be abbreviated, because the
    /// abbreviation may mean another command in etcd's tool.
    pub own: bool,
    /// The deprecation notice, which says what to use instead. Empty if the command is not
    /// deprecated.
    pub deprecated: &'static str,
    /// Flags that subcommands do not inherit.
    pub flags: Vec<Flag>,
    /// Flags that apply to this command and all its subcommands.
    pub persistent: Vec<Flag>,
    /// The number of positional arguments that the command accepts.
    pub args: Args,
    /// Whether the help omits the `[flags]` suffix from the command's usage line.
    pub hides_flags: bool,
    /// The arguments that completion offers.
    pub valid_args: &'static [&'static str],
    /// The function that executes the command. If `None`, the command prints its help.
    pub run: Option<Run>,
    /// The subcommands.
    pub children: Vec<Command>,
}

impl Command {
    /// Creates a command that accepts any number of positional arguments.
    pub fn new(usage: &'static str, short: &'static str, run: Run) -> Self {
        Self { run: Some(run), ..Self::parent(usage, short, Vec::new()) }
    }

    /// Creates a command that only groups subcommands.
    pub fn parent(usage: &'static str, short: &'static str, children: Vec<Command>) -> Self {
        Self {
            usage,
            short,
            long: "".into(),
            extension: "",
            example: "",
            aliases: &[],
            group: None,
            hidden: false,
            own: false,
            deprecated: "",
            flags: Vec::new(),
            persistent: Vec::new(),
            args: Args::Any,
            hides_flags: false,
            valid_args: &[],
            run: None,
            children,
        }
    }

    /// Sets the flags that apply only to this command.
    pub fn flags(mut self, flags: Vec<Flag>) -> Self {
        self.flags = flags;
        self
    }

    /// Sets the flags that subcommands inherit.
    pub fn persistent(mut self, flags: Vec<Flag>) -> Self {
        self.persistent = flags;
        self
    }

    /// Sets the full description for the command's help.
    pub fn long(mut self, long: &'static str) -> Self {
        self.long = long.into();
        self
    }

    /// Sets the help text on the features that etch adds to etcd's command.
    pub fn extension(mut self, extension: &'static str) -> Self {
        self.extension = extension;
        self
    }

    /// Sets the examples for the command's help.
    pub fn example(mut self, example: &'static str) -> Self {
        self.example = example;
        self
    }

    /// Sets the heading under which the help lists the command.
    pub fn group(mut self, group: Group) -> Self {
        self.group = Some(group);
        self
    }

    /// Marks the command as existing only in etch, and not in etcd's tool.
    pub fn own(mut self) -> Self {
        self.own = true;
        self
    }

    /// Sets the number of positional arguments that the command accepts.
    pub fn args(mut self, args: Args) -> Self {
        self.args = args;
        self
    }

    /// Returns the command's name: the first word of its usage line.
    pub fn name(&self) -> &'static str {
        self.usage.split(' ').next().unwrap_or_default()
    }

    /// Returns whether help and completion list the command.
    pub(crate) fn is_listed(&self) -> bool {
        !self.hidden && self.deprecated.is_empty()
    }

    /// Returns whether `word` is the command's name or one of its aliases.
    pub(crate) fn is_called(&self, word: &str) -> bool {
        self.name() == word || self.aliases.contains(&word)
    }
}

/// A command line program: its root command, and options for its help and error output.
#[derive(Clone, Debug)]
pub struct Program {
    /// The name by which the program was invoked, such as `etcdctl` or `etch ctl`. Help and error
    /// messages put this name before each command.
    pub name: &'static str,
    /// The root command, whose usage is not shown.
    pub root: Command,
    /// Headings of the list of commands, in order.
    pub groups: Vec<Group>,
    /// The heading that `help` and `completion` are listed under.
    pub help_group: Option<Group>,
    /// Whether help prints the command's description before the usage.
    pub help_has_long: bool,
    /// A line at the end of each help.
    pub help_footer: &'static str,
    /// Whether `-h` is left out of the root's own flags.
    pub hide_root_help: bool,
    /// Whether a usage error is printed a second time at the end, as `etcdutl` does.
    pub repeats_errors: bool,
    /// A check of the flags and arguments that precedes every command.
    pub check: Run,
}

impl Program {
    /// A program without groups of commands, and with the usual help.
    pub fn new(name: &'static str, root: Command) -> Self {
        Self {
            name,
            root,
            groups: Vec::new(),
            help_group: None,
            help_has_long: true,
            help_footer: "",
            hide_root_help: false,
            repeats_errors: false,
            check: |_| Ok(()),
        }
    }

    /// Returns whether the program runs under one of etch's names, and not under the name of etcd's tool.
    pub fn has_own_name(&self) -> bool {
        !self.name.starts_with("etcd")
    }

    /// Returns whether to print hints on standard error that etcd's tool does not print. When the
    /// program runs under the name of etcd's tool, hints appear only on a terminal, because scripts
    /// written for etcd may parse the last line.
    pub fn explains(&self) -> bool {
        self.has_own_name() || stderr().is_terminal()
    }
}

/// A parsed command line: the command's flags with their values, and its positional arguments.
#[derive(Clone, Debug)]
pub struct Matches {
    /// The full command path, such as `etcdctl lease grant`.
    pub path: String,
    /// The flags that the command knows, with their values.
    pub flags: Vec<Flag>,
    /// The positional arguments.
    pub args: Vec<String>,
    /// The number of positional arguments before `--`, if the command line has a `--`.
    pub dash: Option<usize>,
    /// The program, for commands that show all flags or write completion.
    pub program: std::rc::Rc<Program>,
}

impl Matches {
    /// Parses more words, such as a line of interactive input, as the arguments of a command with
    /// these flags.
    ///
    /// # Errors
    ///
    /// Returns a message if a flag is unknown, or has a missing or invalid value.
    pub fn again(&self, flags: Vec<Flag>, words: &[String]) -> anyhow::Result<Self> {
        let parsed = crate::parse::parse(flags, words).map_err(|wrong| anyhow!(wrong.why))?;
        let flags = parsed.flags;
        let args = parsed.args;
        let dash = parsed.dash;
        let program = std::rc::Rc::clone(&self.program);
        Ok(Self { path: self.path.clone(), flags, args, dash, program })
    }

    /// The flag with this name.
    ///
    /// # Panics
    ///
    /// Panics if the command does not define the flag, which is a programming error.
    pub fn flag(&self, name: &str) -> &Flag {
        let found = self.flags.iter().find(|f| f.name == name);
        found.unwrap_or_else(|| panic!("no flag --{name} here"))
    }

    /// Whether the flag was given.
    pub fn is_given(&self, name: &str) -> bool {
        self.flag(name).given
    }

    /// Gives a flag its value from elsewhere, such as the environment.
    ///
    /// # Errors
    ///
    /// Returns the parse error if `value` is invalid for the flag's type.
    pub fn set(&mut self, name: &str, value: &str) -> anyhow::Result<()> {
        let found = self.flags.iter_mut().find(|f| f.name == name);
        found.map_or(Ok(()), |flag| flag.set(value))
    }

    /// Returns the value of a string flag.
    pub fn text(&self, name: &str) -> &str {
        match &self.flag(name).value {
            Value::Text(text) => text,
            other => panic!("--{name} is no text but {other:?}"),
        }
    }

    /// Returns the value of a boolean flag.
    pub fn is_on(&self, name: &str) -> bool {
        match self.flag(name).value {
            Value::Switch(on) => on,
            ref other => panic!("--{name} is no switch but {other:?}"),
        }
    }

    /// Returns the value of a signed integer flag.
    pub fn number(&self, name: &str) -> i64 {
        match self.flag(name).value {
            Value::Int(number) => number,
            ref other => panic!("--{name} is no number but {other:?}"),
        }
    }

    /// Returns the value of an unsigned integer flag.
    pub fn unsigned(&self, name: &str) -> u64 {
        match self.flag(name).value {
            Value::Uint(number) => number,
            Value::Uint32(number) => u64::from(number),
            ref other => panic!("--{name} is no unsigned number but {other:?}"),
        }
    }

    /// Returns the value of a duration flag in nanoseconds, which may be negative.
    pub fn duration_ns(&self, name: &str) -> i64 {
        match self.flag(name).value {
            Value::Duration(ns) => ns,
            ref other => panic!("--{name} is no duration but {other:?}"),
        }
    }

    /// Returns the items of a list flag.
    pub fn list(&self, name: &str) -> &[String] {
        match &self.flag(name).value {
            Value::List(list) => list,
            other => panic!("--{name} is no list but {other:?}"),
        }
    }
}
