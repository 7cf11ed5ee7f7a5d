//! Removes passwords from the messages about other settings.
//!
//! After a missing quote, line break or blank, a value includes the text that follows it on the
//! command line or in a file. That text can be the setting of a password.

/// The ends of the names of all settings whose values are secret, in lower case and with dashes.
const SECRET_NAMES: [&str; 8] = [
    "password",
    "passwd",
    "pass",
    "--user",
    "discovery-user",
    "etcdctl-user",
    "secret-access-key",
    "session-token",
];

/// The beginning of the archive's key, which an operator may give in place of the key's file.
const AGE_KEY: &str = "AGE-SECRET-KEY-";

/// Hides the rest of each line after `NAME=`, where the name is that of a secret.
pub fn assignments(text: &str) -> String {
    hide(text, false)
}

/// Like [`assignments`], for a message that may quote YAML. `NAME:` counts only after a quote, because
/// messages also use that form to name a setting.
pub fn assignments_and_keys(text: &str) -> String {
    hide(text, true)
}

fn hide(text: &str, may_quote_yaml: bool) -> String {
    let redact = |line: &str| {
        let quote = line.find('"').filter(|_| may_quote_yaml).unwrap_or(line.len());
        let is_assignment = |end: &usize| {
            let rest = &line[*end..];
            rest.starts_with('=') || (*end > quote && rest.starts_with(':'))
        };
        let age_key = line.find(AGE_KEY).map(|at| at + AGE_KEY.len() - 1);
        match ends_of_names(line).into_iter().filter(is_assignment).chain(age_key).min() {
            Some(end) => format!("{}***", &line[..=end]),
            None => line.to_owned(),
        }
    };
    text.split('\n').map(redact).collect::<Vec<_>>().join("\n")
}

/// The offsets in `text` at which the name of a secret ends.
fn ends_of_names(text: &str) -> Vec<usize> {
    let text = text.to_ascii_lowercase().replace('_', "-");
    let names = SECRET_NAMES.iter().flat_map(|name| text.match_indices(name));
    names.map(|(at, name)| at + name.len()).collect()
}
