//! The tree of commands.

use etch_cli::{Command, Flag, Program};

use crate::groups::{AUTHENTICATION, CLUSTER, CONCURRENCY, KV, UTILITY};
use crate::{
    alarm, auth, check, cluster, compaction, completion, defrag, del, downgrade, elect, endpoint,
    export, get, history, import, lease, lock, ls, member, mirror, move_leader, options, put, role,
    snapshot, top, txn, usage, user, version, watch, words,
};

/// Builds the command tree. `name` is the name by which the program was invoked.
pub fn program(name: &'static str) -> Program {
    let root = Command::parent(
        name.rsplit(' ').next().unwrap_or(name),
        "A simple command line client for etcd3.",
        [
            vec![
                get::command(),
                put::command(),
                del::command(),
                ls::command(),
                history::command(),
                export::command(),
                import::command(),
                txn::command(),
                compaction::command(),
                watch::command(),
                lease::command(),
                lock::command(),
                elect::command(),
                mirror::command(),
                check::command(),
            ],
            admin_commands(),
        ]
        .concat(),
    );
    // The global flags are listed by `options`, not in each command's help.
    let flags = options::global_flags().into_iter().map(Flag::hidden).collect();
    Program {
        name,
        root: root.persistent(flags),
        groups: vec![KV, CLUSTER, CONCURRENCY, AUTHENTICATION, UTILITY],
        help_group: Some(UTILITY),
        help_has_long: true,
        help_footer: footer(name),
        hide_root_help: true,
        repeats_errors: false,
        check: words::check,
    }
}

/// Returns the last line of every help text. The string is leaked, once for each run of the
/// program.
fn footer(name: &str) -> &'static str {
    let text = "for a list of global command-line options (applies to all commands).";
    Box::leak(format!("Use \"{name} options\" {text}").into_boxed_str())
}

/// The commands that are about the cluster and its users, not about keys.
fn admin_commands() -> Vec<Command> {
    vec![
        alarm::command(),
        defrag::command(),
        endpoint::command(),
        move_leader::command(),
        version::command(),
        member::command(),
        cluster::command(),
        snapshot::command(),
        auth::command(),
        user::command(),
        role::command(),
        downgrade::command(),
        top::command(),
        usage::command(),
        options::command(),
        completion::command(),
    ]
}
