//! Reads the `ETCDCTL_*` environment variables. A variable can set any flag that a command inherits
//! from its parent commands.

use etch_cli::{Failure, Flag, Matches, Value};
use etch_gotext as go;

use crate::options::is_global;
use crate::{exit, log, words};

const PREFIX: &str = "ETCDCTL_";

/// Variables that match no flag but cause no warning: the API version, which older scripts set, and
/// the variables that `watch` reads itself.
const SILENT: &[&str] = &["ETCDCTL_API", "ETCDCTL_WATCH_KEY", "ETCDCTL_WATCH_RANGE_END"];

/// The flags of `cluster` that have variables. Other commands ignore these without a warning.
const OF_CLUSTER: &[&str] = &["peer-url", "peer-cacert", "peer-cert", "peer-key", "enable-auth"];

/// Returns the name of a flag's environment variable.
fn variable(flag: &str) -> String {
    format!("{PREFIX}{}", flag.to_uppercase().replace('-', "_"))
}

/// Returns the flags that environment variables can set: the global flags, `--cluster` for
/// subcommands of `endpoint`, and [`OF_CLUSTER`] for subcommands of `cluster`.
fn inherited(path: &str, flags: &[Flag]) -> Vec<Flag> {
    let is_handed_down = |flag: &Flag| match path.rsplit(' ').nth(1) {
        Some("endpoint") => flag.name == "cluster",
        Some("cluster") => OF_CLUSTER.contains(&flag.name),
        _ => false,
    };
    // Omit a non-global flag that is on the command line, so that scripts that also set its
    // variable get a warning instead of an error.
    flags
        .iter()
        .filter(|flag| is_global(flag.name) || is_handed_down(flag) && !flag.given)
        .cloned()
        .collect()
}

/// The result of matching environment variables against flags.
#[derive(Debug, Default, PartialEq, Eq)]
struct EnvMatches {
    /// The flags that variables set, with their values.
    set: Vec<(&'static str, String)>,
    /// The names of the variables that set no flag. Their values can be passwords.
    unknown: Vec<String>,
    /// The first variable whose flag is also on the command line.
    conflict: Option<String>,
}

fn match_variables(flags: &[Flag], variables: &[(String, String)]) -> EnvMatches {
    let mut found = EnvMatches::default();
    for (name, value) in variables.iter().filter(|(name, _)| name.starts_with(PREFIX)) {
        let flag = flags.iter().find(|f| variable(f.name) == *name);
        match flag {
            Some(flag) if flag.given => {
                found.conflict = Some(name.clone());
                break;
            }
            Some(flag) if !value.is_empty() => found.set.push((flag.name, value.clone())),
            _ if SILENT.contains(&name.as_str()) => {}
            _ => found.unknown.push(name.clone()),
        }
    }
    found
}

/// Sets the flags that are not on the command line from their environment variables.
///
/// # Errors
/// Fails if the value for a flag is not UTF-8. Under the name `etcdctl`, it also fails if a global
/// flag is set both on the command line and by a variable. Otherwise the flag wins.
pub fn apply(matches: &mut Matches) -> Result<(), Failure> {
    let mut variables: Vec<(String, String)> = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, words::from_os(value))))
        .collect();
    for other in OF_CLUSTER.iter().filter(|name| matches.flags.iter().all(|f| f.name != **name)) {
        variables.retain(|(name, _)| *name != variable(other));
    }
    if matches.program.has_own_name() {
        let given = matches.flags.iter().filter(|flag| flag.given && is_global(flag.name));
        // `--user name:password` also stands for the password, which belongs to the variable's user.
        let replaces_login = matches.text("user").contains(':')
            && variables.iter().any(|(name, _)| *name == variable("user"));
        for flag in given.map(|flag| flag.name).chain(replaces_login.then_some("password")) {
            variables.retain(|(name, _)| *name != variable(flag));
        }
    }
    for end in variables.iter().filter_map(|(name, _)| name.strip_prefix("ETCHCTL_")) {
        log::line("warn", &format!("ETCHCTL_{end} is ignored; variables begin with {PREFIX}"), &[]);
    }
    let found = match_variables(&inherited(&matches.path, &matches.flags), &variables);
    for text in &found.unknown {
        log::line("warn", "unrecognized environment variable", &[("environment-variable", text)]);
    }
    if let Some(name) = found.conflict {
        let why = "conflicting environment variable is shadowed by corresponding command-line flag \
                   (either unset environment variable or disable flag))";
        log::line("fatal", why, &[("environment-variable", &name)]);
        return Err(Failure::silent(exit::ERROR));
    }
    for (flag, value) in found.set {
        if words::bytes(&value) != value {
            return Err(words::not_text(variable(flag)));
        }
        // As in etcdctl, an invalid value leaves the flag unchanged. Unlike etcdctl, log a warning.
        if let Err(why) = matches.set(flag, &value) {
            let name = variable(flag);
            let why = why.to_string();
            let fields = [("environment-variable", name.as_str()), ("error", why.as_str())];
            log::line("warn", "invalid value of environment variable is not heeded", &fields);
        }
    }
    if matches.is_on("debug") {
        show(matches);
        crate::trace::everything();
    }
    Ok(())
}

/// Prints the flags as environment variables for `--debug`, with passwords and tokens hidden.
fn show(matches: &Matches) {
    let mut flags = inherited(&matches.path, &matches.flags);
    flags.retain(|flag| !flag.own || flag.given);
    flags.sort_by_key(|flag| flag.name);
    for flag in &flags {
        eprintln!("{}={}", variable(flag.name), text(flag));
    }
}

fn text(flag: &Flag) -> String {
    match &flag.value {
        Value::Switch(on) => on.to_string(),
        Value::Text(text) if text.is_empty() => String::new(),
        Value::Text(_) if matches!(flag.name, "password" | "auth-jwt-token") => "<hidden>".into(),
        Value::Text(text) if flag.name == "user" => {
            text.split_once(':').map_or(text.clone(), |(name, _)| format!("{name}:<hidden>"))
        }
        Value::Text(text) => text.clone(),
        Value::Int(number) => number.to_string(),
        Value::Uint(number) => number.to_string(),
        Value::Uint32(number) => number.to_string(),
        Value::Duration(ns) => go::duration_ns(*ns),
        Value::List(list) => format!("[{}]", list.join(",")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options::global_flags;

    fn variables(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn a_variable_sets_its_flag_or_is_unknown() {
        let given = variables(&[
            ("ETCDCTL_DIAL_TIMEOUT", "3s"),
            ("ETCDCTL_API", "3"),
            ("ETCDCTL_NOPE", "1"),
            ("ETCDCTL_USER", ""),
            ("PATH", "/bin"),
        ]);
        let want = EnvMatches {
            set: vec![("dial-timeout", "3s".into())],
            unknown: vec!["ETCDCTL_NOPE".into(), "ETCDCTL_USER".into()],
            conflict: None,
        };
        assert_eq!(match_variables(&global_flags(), &given), want);
    }

    #[test]
    fn endpoint_hands_its_flag_down() {
        let mut flags = global_flags();
        flags.push(crate::endpoint::cluster_flag());
        let given = variables(&[("ETCDCTL_CLUSTER", "true")]);
        for path in ["etcdctl endpoint status", "etch ctl endpoint status"] {
            let found = match_variables(&inherited(path, &flags), &given);
            assert_eq!(found.set, [("cluster", "true".to_owned())]);
        }
        let found = match_variables(&inherited("etcdctl defrag", &flags), &given);
        assert_eq!(found.unknown, ["ETCDCTL_CLUSTER"]);
        flags.last_mut().unwrap().given = true;
        assert_eq!(
            match_variables(&inherited("etcdctl endpoint status", &flags), &given).conflict,
            None
        );
    }

    #[test]
    fn a_flag_given_in_both_ways_is_a_conflict() {
        let mut flags = global_flags();
        flags[0].given = true;
        let given = variables(&[("ETCDCTL_ENDPOINTS", "x:1"), ("ETCDCTL_NOPE", "1")]);
        assert_eq!(match_variables(&flags, &given).conflict.as_deref(), Some("ETCDCTL_ENDPOINTS"));
    }
}
