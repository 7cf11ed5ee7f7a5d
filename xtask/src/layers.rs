//! Checks the library crates: a module may import only from lower layers, and must not change
//! process-wide state, for example by exiting or handling signals.

/// The modules of a crate. Each may import only those before it. The modules in the folder
/// `process` are listed one by one, since its state lies below the ports and its loops above them.
const LAYERS: &[(&str, &str)] = &[
    (
        "member",
        "clock comparison start_error thread_group files tasks metrics background proposal_times inbox mailbox lifecycle disk_work defrag shrinker lease_times stage refusal peers threads \
         member serving scrubber report cluster join auto_join damage start",
    ),
    (
        "server",
        "memory health auth usage repair_log tls state commands replica_state join_state role http slow_requests vitals watchdog traces shared status stop judgment limits_thread resources calls services console ports \
         gauges archive run host room manual auto_join replica start features server cluster",
    ),
];

/// Code that a library must not contain, and why.
const BANNED: &[(&str, &str)] = &[
    ("process::exit", "report a `Fatal`; only `main` ends the process"),
    ("process::abort", "report a `Fatal`; only `main` ends the process"),
    ("signal::", "only `main` takes signals"),
    ("signal_hook", "only `main` takes signals"),
    ("setrlimit", "only `main` changes the limits of the process"),
    ("thread::spawn", "use a `ThreadGroup`, so that the thread is joined"),
];

/// Checks one file, given by its path from the root.
pub fn check(name: &str, text: &str, found: &mut Vec<String>) {
    let within = |(krate, layers): &(&str, &'static str)| {
        Some((name.strip_prefix(&format!("crates/{krate}/src/"))?, *layers))
    };
    let Some((path, layers)) = LAYERS.iter().find_map(within) else { return };
    let path = path.trim_prefix("process/");
    if path == "lib.rs" || path == "mod.rs" || path.ends_with("tests.rs") {
        return;
    }
    let own = first_word(path);
    let Some(rank) = layers.split_whitespace().position(|module| module == own) else {
        return found.push(format!("{name}: `{own}` is not in the list of layers"));
    };
    let code = text.split("#[cfg(test)]\nmod ").next().unwrap_or(text);
    let lines = code.lines().filter(|line| !line.trim_start().starts_with("//"));
    let code = lines.collect::<Vec<_>>().join("\n").replace("crate::process::", "crate::");
    for (word, why) in BANNED.iter().filter(|(word, _)| code.contains(word)) {
        found.push(format!("{name}: `{word}`: {why}"));
    }
    for rest in code.split("crate::").skip(1) {
        let list = rest.strip_prefix('{').and_then(|list| list.split_once("};"));
        for used in list.map_or(first_word(rest), |(list, _)| list).split(',').map(first_word) {
            if layers.split_whitespace().skip(rank + 1).any(|above| above == used) {
                found.push(format!("{name}: `{own}` must not import `{used}`, which is above it"));
            }
        }
    }
}

fn first_word(text: &str) -> &str {
    let text = text.trim_start();
    text.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap_or(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_import_from_above_and_an_exit_are_found() {
        for (name, text, count) in [
            ("crates/server/src/calls/mod.rs", "use crate::shared::Shared;", 0),
            ("crates/server/src/calls/mod.rs", "use crate::services::kv;", 1),
            ("crates/server/src/calls/mod.rs", "use crate::{auth, ports};", 1),
            ("crates/server/src/shared.rs", "use crate::process::join_state::JoinState;", 0),
            ("crates/server/src/shared.rs", "use crate::process::host::Host;", 1),
            ("crates/server/src/process/join_state.rs", "use crate::shared::Shared;", 1),
            ("crates/server/src/unknown.rs", "", 1),
            ("crates/member/src/clock.rs", "fn a() { std::process::exit(1) }", 1),
            ("crates/etch/src/main.rs", "fn a() { std::process::exit(1) }", 0),
        ] {
            let mut found = Vec::new();
            check(name, text, &mut found);
            assert_eq!(found.len(), count, "{name}: {text}");
        }
    }
}
