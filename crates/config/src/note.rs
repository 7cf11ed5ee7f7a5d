//! Log lines that are collected while the configuration is read, before the log is open.

use etch_os::logging::Level;

/// A log line that is held back until the log is open.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Note {
    pub kind: NoteKind,
    pub level: Level,
    pub message: String,
    pub fields: Vec<(&'static str, serde_json::Value)>,
}

/// Marks the notes that later steps act on, besides logging them.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum NoteKind {
    /// The configuration file has an unknown key, whose name is in the note's field `key`.
    UnknownKey,
    /// The configuration file has a known key in a place where it is not read.
    MisplacedKey,
    /// The note repeats the fatal startup error, and is logged after that error.
    Refusal,
    Other,
}

impl Note {
    pub fn new(
        level: Level,
        message: impl Into<String>,
        fields: Vec<(&'static str, serde_json::Value)>,
    ) -> Note {
        Note { kind: NoteKind::Other, level, message: message.into(), fields }
    }

    /// The text of a field; empty if there is none.
    pub fn text(&self, field: &str) -> &str {
        let found = self.fields.iter().find(|(key, _)| *key == field);
        found.and_then(|(_, value)| value.as_str()).unwrap_or_default()
    }
}
