//! Removes passwords from the messages about the server's settings. See [`etch_cli::redact`].

use etch_cli::redact::assignments_and_keys as message;
use serde_json::Value;

use crate::Finding;
use crate::loaded::Loaded;
use crate::note::Note;

/// The beginning of the keys in the section that has a password.
const LOGIN_SECTION: &str = "discovery-config.client.auth.";

/// Redacts the result of loading the configuration, and the notes about it.
pub(super) fn outcome(loaded: &mut Loaded, notes: &mut [Note]) {
    match loaded {
        Loaded::Serve(config, _) => {
            config.unapplied.iter_mut().for_each(|setting| setting.why = message(&setting.why));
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

/// Redacts the messages of findings.
pub(super) fn findings(findings: &mut [Finding]) {
    for finding in findings {
        finding.message = message(&finding.message);
    }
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
