//! `--decode` of `get` and `watch`: a YAML document or a line of JSON for each key.

use std::io::Write as _;

use etch_cli::columns::visible;
use etch_cli::{Failure, Flag, Matches};
use etch_client::{Event, EventType, KeyValue};
use etch_values::View;

use super::watch::kind;
use super::{Display, Format};
use crate::bad_args;

/// Returns the definitions of `--decode`, `--show-secrets` and `--show-managed-fields`.
pub fn flags() -> [Flag; 3] {
    [
        Flag::switch(
            "decode",
            "Print the objects of Kubernetes as YAML, or with -w json as a line of JSON each",
        ),
        Flag::switch("show-secrets", "With --decode, print the data of Secrets"),
        Flag::switch("show-managed-fields", "With --decode, print managedFields in YAML too"),
    ]
    .map(Flag::own)
}

/// Reads `--show-secrets` and `--show-managed-fields`.
pub fn view(matches: &Matches) -> View {
    View {
        shows_secrets: matches.is_on("show-secrets"),
        shows_managed_fields: matches.is_on("show-managed-fields"),
    }
}

impl Display {
    /// Applies `--decode`. Fails if that flag conflicts with the output format, `--hex` or
    /// `--keys-only`.
    pub fn set_decode(&mut self, matches: &Matches, is_keys_only: bool) -> Result<(), Failure> {
        self.decode = matches.is_on("decode").then(|| view(matches));
        let fits =
            matches!(self.format, Format::Simple | Format::Json) && !self.hex && !is_keys_only;
        if self.decode.is_some() && !fits {
            return Err(bad_args(
                "--decode is only for `--write-out=simple` or `json`, without `--hex` and `--keys-only`",
            ));
        }
        Ok(())
    }

    pub(super) fn decoded(
        &self,
        KeyValue { key, value, .. }: &KeyValue,
        view: View,
        out: &mut Vec<u8>,
    ) {
        let _ = match (self.format, self.value_only) {
            (Format::Json, _) => {
                writeln!(out, "{{{}}}", view.json_fields(key, &[("value", value)]))
            }
            (_, true) => write!(out, "---\n{}", view.yaml(key, value)),
            (_, false) => write!(out, "--- # {}\n{}", visible(key), view.yaml(key, value)),
        };
    }

    pub(super) fn decoded_event(&self, event: &Event, view: View, out: &mut Vec<u8>) {
        let Some(KeyValue { key, value, mod_revision, .. }) = &event.kv else { return };
        let previous = event.prev_kv.as_ref().map(|kv| ("prev_value", &kv.value[..]));
        let value = (event.r#type() == EventType::Put).then_some(("value", &value[..]));
        let kind = kind(event);
        if self.format == Format::Json {
            let fields = view.json_fields(key, &Vec::from_iter(value.into_iter().chain(previous)));
            let _ = writeln!(out, r#"{{"type":"{kind}","revision":{mod_revision},{fields}}}"#);
            return;
        }
        if let Some((_, previous)) = previous {
            let _ = write!(out, "--- # PREVIOUS {}\n{}", visible(key), view.yaml(key, previous));
        }
        let yaml = value.map(|(_, value)| view.yaml(key, value)).unwrap_or_default();
        let _ = write!(out, "--- # {kind} {}\n{yaml}", visible(key));
    }
}
