//! Hints for a command line that the server refuses.

use etch_cli::{Program, nearest};

/// Returns a "Did you mean" suggestion for the arguments that follow the program name.
pub fn hint(words: &[String]) -> Option<String> {
    let first = words.first()?;
    if first.starts_with('-') {
        let unknown = etch_config::unknown_flag(words)?;
        let near = nearest(&unknown, etch_config::flag_names())?;
        return Some(format!("Did you mean --{near}?"));
    }
    let has = |tool: Program| tool.root.children.iter().any(|command| command.name() == first);
    let meant = if first == "version" {
        "--version".to_owned()
    } else if has(crate::ctl::program("etch ctl")) {
        format!("ctl {first}")
    } else if has(etch_utl::program("etch utl")) {
        format!("utl {first}")
    } else {
        let parts = ["ctl", "utl", "archive", "certs", "demo", "gateway", "grpc-proxy"];
        nearest(first, parts).unwrap_or("--help").to_owned()
    };
    Some(format!("Did you mean `etch {meant}`?"))
}
