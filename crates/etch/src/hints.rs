//! Hints for a command line that the server refuses.

use etch_cli::{Program, nearest};

/// Returns a suggestion for the arguments that follow the program name.
pub fn hint(words: &[String]) -> Option<String> {
    let first = words.first()?;
    if first.starts_with('-') {
        let Some(unknown) = etch_config::unknown_flag(words) else { return without_unit(words) };
        let near = match unknown.as_str() {
            "port" => "listen-client-urls",
            _ => nearest(&unknown, etch_config::flag_names())?,
        };
        return Some(format!("Did you mean --{near}?"));
    }
    if ["start", "run", "serve", "server"].contains(&first.as_str()) {
        return Some(format!("To start a server, run `etch` without the word `{first}`."));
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

/// Returns a hint if a flag that takes a number of milliseconds has a value with a unit.
fn without_unit(words: &[String]) -> Option<String> {
    let parts: Vec<&str> = words.iter().flat_map(|word| word.splitn(2, '=')).collect();
    parts.windows(2).find_map(|pair| {
        let flag = pair[0].strip_prefix('-')?.trim_start_matches('-');
        let has_unit = pair[1].ends_with(char::is_alphabetic);
        let ms = etch_gotext::parse_duration(pair[1]).ok()? / 1_000_000;
        (has_unit && ["election-timeout", "heartbeat-interval"].contains(&flag))
            .then(|| format!("Did you mean --{flag}={ms}? The value is a number of milliseconds."))
    })
}
