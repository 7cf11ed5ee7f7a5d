//! The difference between two values.

use std::time::Duration;

use similar::TextDiff;

use crate::view::{Shown, fields};
use crate::{Node, View};

/// The time limit for computing a diff. After the limit, the remaining lines are shown as replaced,
/// which gives a longer but still correct diff.
const TIMEOUT: Duration = Duration::from_millis(500);

impl View {
    /// Returns a unified diff of two values, with three lines of context. The diff is empty only if
    /// the values are equal. `None` means that the key does not exist.
    pub fn diff(self, key: &[u8], old: Option<&[u8]>, new: Option<&[u8]>) -> String {
        let is_secret = |value| crate::is_secret(key, value, crate::decode(value).as_ref());
        // If only one value is recognised as a Kubernetes Secret, show neither: the other value may
        // be a corrupted copy of the same Secret.
        if !self.shows_secrets
            && old.zip(new).is_some_and(|(old, new)| is_secret(old) != is_secret(new))
        {
            return "\\ The values differ, and one is a hidden Secret\n".into();
        }
        let ends_differ =
            old.zip(new).is_some_and(|(old, new)| old.ends_with(b"\n") != new.ends_with(b"\n"));
        let text = |value: Option<&[u8]>, before| {
            let Some(value) = value else { return String::new() };
            let shown = self.show(key, value, before);
            let mut text = shown.text(value);
            if ends_differ && matches!(shown, Shown::Bytes) && !value.ends_with(b"\n") {
                text.pop();
            }
            text
        };
        let from = text(old, None);
        let to = text(new, old);
        if from == to && old != new {
            let has_same_fields = old.and_then(fields) == new.and_then(fields);
            let part = if has_same_fields { "their encoding" } else { "managedFields" };
            return format!("\\ The values differ only in {part}\n");
        }
        TextDiff::configure().timeout(TIMEOUT).diff_lines(&from, &to).unified_diff().to_string()
    }
}

/// The paths of the fields in which two objects differ, two levels deep and without `managedFields`.
pub fn changed_fields(old: &[u8], new: &[u8]) -> Vec<String> {
    let mut paths = Vec::new();
    if let Some((old, new)) = fields(old).zip(fields(new)) {
        compare(Some(&old), Some(&new), &[], &mut paths);
    }
    paths
}

fn compare(old: Option<&Node>, new: Option<&Node>, path: &[&str], paths: &mut Vec<String>) {
    match (old, new) {
        _ if old == new || path == ["metadata", "managedFields"] => {}
        (Some(old @ Node::Map(_)), Some(new @ Node::Map(_))) if path.len() < 2 => {
            let old = old.by_name();
            let new = new.by_name();
            for name in new.keys().chain(old.keys().filter(|name| !new.contains_key(*name))) {
                compare(
                    old.get(name).copied(),
                    new.get(name).copied(),
                    &[path, &[*name]].concat(),
                    paths,
                );
            }
        }
        _ => paths.push(path.join(".")),
    }
}
