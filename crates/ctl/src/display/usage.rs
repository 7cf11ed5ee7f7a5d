//! The output of `usage`: the space that keys take, by prefix.

use std::io::Write as _;

use etch_cli::Failure;
use etch_cli::columns::{columns, short, visible};
use etch_cli::table::table;
use etch_client::etchpb::{KeyUsage, UsageResponse};
use etch_gotext::{quote, size};

use super::{Display, Format, fields, print};

const HEADINGS: [&str; 5] = ["BYTES", "LIVE", "VERSIONS", "KEYS", "PREFIX"];

impl Display {
    /// Prints the usage of each listed key group, of all remaining groups together, and the total.
    pub fn usage(&self, answer: &UsageResponse) -> Result<(), Failure> {
        match self.format {
            Format::Table => print(table(&HEADINGS, &rows(answer)).as_bytes()),
            _ => self.message(
                answer,
                |out| out.extend_from_slice(columns(&HEADINGS, &rows(answer)).as_bytes()),
                |out| self.usage_fields(answer, out),
            ),
        }
    }

    fn usage_fields(&self, answer: &UsageResponse, out: &mut Vec<u8>) {
        fields::header(out, answer.header.as_ref(), self.hex);
        let mut write = |name: &str, usage: Option<KeyUsage>| {
            let KeyUsage { keys, live_bytes, versions, bytes } = usage.unwrap_or_default();
            let _ = write!(
                out,
                "\"{name}Keys\" : {keys}\n\"{name}LiveBytes\" : {live_bytes}\n\
                 \"{name}Versions\" : {versions}\n\"{name}Bytes\" : {bytes}\n"
            );
        };
        write("Total", answer.total);
        write("Others", answer.others);
        for group in &answer.groups {
            write(&format!("Group {} ", quote(&group.prefix)), group.usage);
        }
    }
}

fn rows(answer: &UsageResponse) -> Vec<Vec<String>> {
    let mut rows = Vec::new();
    for group in &answer.groups {
        let name = short(&visible(&group.prefix));
        let name = match group.is_rest {
            true if name.is_empty() => "(keys without a separator)".to_owned(),
            true => format!("{name} (keys directly below)"),
            false => name,
        };
        rows.push(row(group.usage, name));
    }
    if answer.others.is_some_and(|others| others != KeyUsage::default()) {
        rows.push(row(answer.others, "(others)".to_owned()));
    }
    rows.push(row(answer.total, "(total)".to_owned()));
    rows
}

/// Builds one table row. Values that were not counted, such as old versions on etcd, are shown as
/// `-` instead of 0.
fn row(usage: Option<KeyUsage>, name: String) -> Vec<String> {
    let KeyUsage { keys, live_bytes, versions, bytes } = usage.unwrap_or_default();
    let is_counted = versions > 0 || keys == 0;
    let all = |text: String| if is_counted { text } else { "-".to_owned() };
    vec![all(size(bytes)), size(live_bytes), all(versions.to_string()), keys.to_string(), name]
}

#[cfg(test)]
mod tests {
    use etch_client::etchpb::KeyGroup;

    use super::*;

    #[test]
    fn a_long_prefix_does_not_fill_the_screen() {
        let prefix = "L".repeat(5000).into();
        let group = KeyGroup { prefix, is_rest: true, ..KeyGroup::default() };
        let answer = UsageResponse { groups: vec![group], ..UsageResponse::default() };
        let name = rows(&answer)[0].last().expect("a name").clone();
        assert!(name.len() < 200 && name.ends_with("LL (keys directly below)"), "{name}");
    }
}
