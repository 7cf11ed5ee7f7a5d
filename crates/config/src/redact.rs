//! Removes passwords from the messages about other settings.
//!
//! After a missing quote, line break or blank, a value or key includes the text that follows it in
//! the environment file or the configuration file. That text can be the setting of a password.

use serde_json::Value;

use crate::loaded::Loaded;
use crate::note::Note;

/// The ends of the names of all settings whose values are secret, in lower case and with dashes.
const SECRET_NAMES: [&str; 7] = [
    "password",
    "passwd",
    "pass",
    "discovery-user",
    "etcdctl-user",
    "secret-access-key",
    "session-token",
];

/// The beginning of the archive's key, which an operator may give in place of the key's file.
const AGE_KEY: &str = "AGE-SECRET-KEY-";

/// The beginning of the keys in the section that has a password.
const LOGIN_SECTION: &str = "discovery-config.client.auth.";

/// Redacts the result of loading the configuration, and the notes about it.
pub(super) fn outcome(loaded: &mut Loaded, notes: &mut [Note]) {
    match loaded {
        Loaded::Serve(config, _) => {
            config.unapplied.iter_mut().for_each(|text| *text = message(text));
        }
        Loaded::Print(text) | Loaded::Complain(text, _) | Loaded::Refuse(text) => {
            *text = message(text);
        }
    }
    for (_, value) in notes.iter_mut().flat_map(|note| &mut note.fields) {
        if let Value::String(text) = value {
            *text = message(text);
        }
    }
}

/// Hides the rest of each line after `NAME=`, where the name is that of a secret. `NAME:` counts only
/// after a quote, because messages also use that form to name a setting.
fn message(text: &str) -> String {
    let redact = |line: &str| {
        let quote = line.find('"').unwrap_or(line.len());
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

/// An unknown key of the configuration file as it may be shown. `password:secret` is a single key in
/// YAML, because no blank follows the colon.
pub(super) fn key(key: &str) -> String {
    // Without quotes, a comma in `{password: a,b}` makes a key of the rest of the password.
    let after_login = key.starts_with(LOGIN_SECTION).then_some(LOGIN_SECTION.len() - 1);
    match after_login.or(key.find([':', '=', ' '])) {
        Some(end) => format!("{}***", &key[..=end]),
        None => key.to_owned(),
    }
}

/// An invalid value of the configuration file as it may be shown. YAML joins an indented line to the
/// value above it, so only the first word is certainly the value.
pub(super) fn value(text: &str) -> String {
    match text.split_once(char::is_whitespace) {
        Some((first, rest)) if rest.contains([':', '=']) => format!("{first} ***"),
        _ => text.to_owned(),
    }
}

/// The offsets in `text` at which the name of a secret ends.
fn ends_of_names(text: &str) -> Vec<usize> {
    let text = text.to_ascii_lowercase().replace('_', "-");
    let names = SECRET_NAMES.iter().flat_map(|name| text.match_indices(name));
    names.map(|(at, name)| at + name.len()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_value_of_a_secret_is_hidden() {
        for (text, want) in [
            (
                "bad \"1 ETCD_DISCOVERY_PASSWORD=x\"\nmore",
                "bad \"1 ETCD_DISCOVERY_PASSWORD=***\nmore",
            ),
            ("a: found \"é discovery-user: a:x\"", "a: found \"é discovery-user:***"),
            ("bad \"1 ETCDCTL_USER=root:x\"", "bad \"1 ETCDCTL_USER=***"),
            ("open AGE-SECRET-KEY-1X: no such file", "open AGE-SECRET-KEY-***"),
        ] {
            assert_eq!(message(text), want);
        }
        for text in
            ["f:1: discovery-password: expected a text", "\"a\" --auto-join-password-file: b"]
        {
            assert_eq!(message(text), text);
        }
        assert_eq!(key("auth.password:x"), "auth.password:***");
        assert_eq!(key("pasword:x"), "pasword:***");
        assert_eq!([value("1 pasword:x"), value("1 GiB")], ["1 ***", "1 GiB"]);
        assert_eq!(key("password-file"), "password-file");
    }
}
