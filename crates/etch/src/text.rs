//! Refuses arguments and environment variables that are not UTF-8.
//!
//! Settings are strings. With its invalid bytes replaced, a path would name another directory, and
//! a server would start there without its data. The messages omit the value, which can be a
//! password.

use std::env;

use anyhow::{bail, ensure};

/// What the operator can do about a path.
const ADVICE: &str = "If it is a path, rename the file or directory, or use a symbolic link to it";

/// Checks the arguments after the program's name.
pub fn check_arguments() -> anyhow::Result<()> {
    for (number, argument) in env::args_os().enumerate().skip(1) {
        if argument.to_str().is_some() {
            continue;
        }
        match argument.to_string_lossy().split_once('=') {
            Some((flag, _)) if flag.starts_with("--") => {
                bail!("{flag} is not valid UTF-8. {ADVICE}")
            }
            _ => bail!("argument {number} is not valid UTF-8. {ADVICE}"),
        }
    }
    Ok(())
}

/// Checks the variables of the server's flags whose names begin with `prefix`. Other variables
/// may be meant for another program.
pub fn check_variables(prefix: &str) -> anyhow::Result<()> {
    for flag in etch_config::flag_names().filter(|flag| flag.starts_with(prefix)) {
        let name = format!("ETCD_{}", flag.to_uppercase().replace('-', "_"));
        let is_text = env::var_os(&name).is_none_or(|value| value.to_str().is_some());
        ensure!(is_text, "{name} is not valid UTF-8. {ADVICE}");
    }
    Ok(())
}
