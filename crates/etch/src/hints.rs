//! Hints for a command line that the server refuses, and for a server without settings.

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

/// Returns where a server without any settings listens, and what to try next. `args` begin with the
/// program's name. Other servers get no hint, because programs such as etcd's test suites parse
/// the lines of a terminal.
pub fn first_steps(args: &[String], env: &[(String, String)], is_terminal: bool) -> Option<String> {
    let [program] = args else { return None };
    let has_settings = env.iter().any(|(name, _)| name.starts_with("ETCD_"));
    (is_terminal && !has_settings && !program.ends_with("etcd")).then(|| {
        format!(
            "etch serves on localhost:2379. In another terminal, try `{program} ctl put greeting hello`."
        )
    })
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_server_without_settings_on_a_terminal_names_the_first_steps() {
        let steps = |line: &str, variable: &str, is_terminal: bool| {
            let args: Vec<String> = line.split(' ').map(str::to_owned).collect();
            first_steps(&args, &[(variable.to_owned(), "a".to_owned())], is_terminal)
        };
        let text = steps("target/debug/etch", "ETCDCTL_USER", true).unwrap();
        assert!(text.contains("`target/debug/etch ctl put greeting hello`"), "{text}");
        assert_eq!(steps("etch", "HOME", false), None);
        assert_eq!(steps("etch --name=a", "HOME", true), None);
        assert_eq!(steps("etch", "ETCD_NAME", true), None);
        assert_eq!(steps("bin/etcd", "HOME", true), None);
    }
}
