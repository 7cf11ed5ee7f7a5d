//! Assembles `etchctl` from `etch_ctl`, which never opens a data directory, and `etch_utl`, which
//! never calls a member. Both crates are needed for `backup`, and for the offline commands of
//! etcdctl before 3.6, which scripts still use.

use etch_cli::{Args, Command, Failure, Flag, Matches, Program};

/// What each group of commands does. etcdctl's descriptions only repeat the name of the group.
const GROUPS: [(&str, &str); 9] = [
    ("alarm", "Lists and clears alarms"),
    ("auth", "Turns authentication on or off, and keeps users and roles in a file"),
    ("check", "Measures the performance and memory use of a cluster"),
    ("downgrade", "Prepares a cluster for an older release of etcd"),
    ("endpoint", "Shows the health, status and data hash of each endpoint"),
    ("lease", "Grants, renews and revokes leases"),
    ("member", "Lists, adds, changes and removes members"),
    ("role", "Manages roles and their permissions"),
    ("user", "Manages users, their passwords and their roles"),
];

/// A paragraph in etcdctl's help of `put` that is false: a lease is never read from the input.
const LEASE_FROM_INPUT: &str = "If <lease> isn't given as a command line argument and \
    '--ignore-lease' is not specified,\nthis command tries to read the value from standard input.\n\n";

/// Builds the command tree of `etchctl`. `name` is the name by which the program was invoked.
pub fn program(name: &'static str) -> Program {
    let mut program = etch_ctl::program(name);
    // When invoked as `etcdctl`, the help lists only the commands of etcd 3.7. The older commands
    // are hidden but still work.
    let is_shown = name != "etcdctl";
    let mut migrate = etch_utl::migrate_command();
    program.root.children.push(etch_ctl::backup::command(backup));
    for command in &mut program.root.children {
        match command.name() {
            "snapshot" => command.children.extend(
                etch_utl::snapshot_commands(is_shown).into_iter().map(|mut old| {
                    old.hidden = !is_shown;
                    old
                }),
            ),
            "defrag" => {
                let help = "Optional. If present, defragments a data directory not in use by etcd.";
                let flag = Flag::text("data-dir", "", help);
                command.flags.push(if is_shown { flag } else { flag.hidden() });
                command.run = Some(defrag);
                migrate.group = command.group;
            }
            _ => {}
        }
    }
    migrate.hidden = !is_shown;
    program.root.children.push(migrate);
    if is_shown {
        reword(&mut program.root);
        rename(&mut program.root, name);
        refuse_arguments(&mut program.root);
    } else {
        hide_own(&mut program.root);
    }
    program
}

/// Replaces the help texts of etcdctl that are false or unclear.
fn reword(root: &mut Command) {
    root.short = "Reads and writes the keys of a server, and manages its cluster.";
    root.example = "  etcdctl put greeting hello\n  etcdctl --endpoints HOST:2379 get greeting";
    for command in &mut root.children {
        let name = command.name();
        if let Some(&(_, short)) = GROUPS.iter().find(|(group, _)| *group == name) {
            command.short = short;
            command.long = "".into();
        } else if name == "put" {
            command.long = command.long.replace(LEASE_FROM_INPUT, "").into();
        } else if name == "lock" {
            for flag in command.flags.iter_mut().filter(|flag| flag.name == "ttl") {
                flag.help = "seconds until a crashed holder loses the lock";
            }
        }
    }
}

/// Makes each command whose usage line shows no arguments refuse them. etcdctl ignores them, so
/// that `etcdctl defrag HOST` defragments another member.
fn refuse_arguments(command: &mut Command) {
    if command.children.is_empty() && command.usage.trim_end_matches(" [options]") == command.name()
    {
        command.args = Args::None;
    }
    command.children.iter_mut().for_each(refuse_arguments);
}

/// Leaves the commands and flags that etcdctl does not have out of the help.
fn hide_own(command: &mut Command) {
    command.hidden |= command.own;
    command.flags.iter_mut().for_each(|flag| flag.hidden |= flag.own);
    command.children.iter_mut().for_each(hide_own);
}

/// Replaces `etcdctl` with `name` in the help texts, and appends the descriptions of etch's
/// extensions. Leaking the strings is harmless, since the process runs only one command.
fn rename(command: &mut Command, name: &str) {
    let renamed = |text: &str| text.replace("etcdctl ", &format!("{name} "));
    if command.example.contains("etcdctl ") {
        command.example = Box::leak(renamed(command.example).into_boxed_str());
    }
    if !command.extension.is_empty() {
        let about = if command.long.is_empty() { command.short } else { command.long.trim_end() };
        command.long = format!("{about}\n\n{}", command.extension).into();
    }
    command.long = renamed(&command.long).into();
    for child in &mut command.children {
        rename(child, name);
    }
}

fn backup(matches: &Matches) -> Result<(), Failure> {
    etch_ctl::backup::run(matches, etch_utl::verify_snapshot, etch_utl::discontinuity)
}

fn defrag(matches: &Matches) -> Result<(), Failure> {
    match matches.text("data-dir") {
        "" => etch_ctl::defrag(matches),
        _ => etch_utl::defrag_data_dir(matches),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find<'c>(command: &'c Command, name: &str) -> &'c Command {
        command.children.iter().find(|c| c.name() == name).unwrap_or_else(|| panic!("no {name}"))
    }

    #[test]
    fn help_names_the_program_as_it_was_called() {
        for name in ["etcdctl", "etch ctl"] {
            let program = program(name);
            let example = find(find(&program.root, "snapshot"), "save").example;
            assert!(example.contains(&format!("{name} snapshot save")), "{example}");
        }
        assert!(program("etchctl").root.example.contains("etchctl --endpoints"));
    }

    #[test]
    fn the_unclear_help_of_etcdctl_is_kept_only_under_its_name() {
        for (name, is_kept) in [("etcdctl", true), ("etchctl", false)] {
            let root = program(name).root;
            let refers_to_help = root.children.iter().any(|child| child.short.contains("--help"));
            assert_eq!(refers_to_help, is_kept);
            assert_eq!(find(&root, "put").long.contains("If <lease> isn't given"), is_kept);
            assert_eq!(find(&root, "lock").flags[0].help == "timeout for session", is_kept);
        }
    }

    #[test]
    fn old_commands_are_there_and_shown_only_under_our_own_name() {
        for (name, is_hidden) in [("etcdctl", true), ("etchctl", false), ("etch ctl", false)] {
            let program = program(name);
            assert_eq!(find(&program.root, "migrate").hidden, is_hidden);
            let snapshot = find(&program.root, "snapshot");
            assert_eq!(find(snapshot, "restore").hidden, is_hidden);
            assert_eq!(find(snapshot, "status").hidden, is_hidden);
            assert_eq!(find(&program.root, "backup").hidden, is_hidden);
            let promote = find(find(&program.root, "member"), "promote");
            assert!(promote.flags.iter().all(|flag| flag.hidden == is_hidden));
            assert_eq!(promote.long.contains("its name"), !is_hidden);
            let defrag = find(&program.root, "defrag");
            let data_dir = defrag.flags.iter().find(|flag| flag.name == "data-dir");
            assert_eq!(data_dir.map(|flag| flag.hidden), Some(is_hidden));
        }
    }
}
