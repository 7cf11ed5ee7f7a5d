//! Counts and prints what an import does.

use std::io::{IsTerminal as _, stderr, stdout};

use etch_cli::columns::visible;
use etch_cli::{Failure, print, print_line};
use etch_values::View;

use crate::connect::Ctl;
use crate::display::json;
use crate::exit;
use crate::plan::Change;

pub struct Report<'c> {
    ctl: &'c Ctl,
    pub is_dry: bool,
    /// Whether the listed keys are followed by the differences of their values.
    shows_values: bool,
    /// The listed keys, for `-w json`.
    listed: Option<Vec<String>>,
    created: u64,
    replaced: u64,
    deleted: u64,
    pub equal: u64,
    /// The keys that are left alone for lack of `--overwrite`.
    differing: u64,
    /// The keys that are left alone because another client has changed them.
    conflicting: u64,
    /// The keys that had a lease in the source.
    leased: u64,
    /// The keys that have no lease in the source, but keep their lease in the cluster.
    pub expiring: u64,
    /// The extra keys that are kept because they have a lease.
    pub kept: u64,
    /// The cluster's revision before the first write.
    pub revision: Option<i64>,
}

impl<'c> Report<'c> {
    pub fn new(ctl: &'c Ctl, is_directory: bool, leased: u64) -> Result<Self, Failure> {
        let is_dry = ctl.matches.is_on("dry-run");
        Ok(Self {
            ctl,
            is_dry,
            shows_values: is_dry && is_directory,
            listed: ctl.display.is_json()?.then(Vec::new),
            created: 0,
            replaced: 0,
            deleted: 0,
            equal: 0,
            differing: 0,
            conflicting: 0,
            leased,
            expiring: 0,
            kept: 0,
            revision: None,
        })
    }

    /// Records a change that is written, or that a dry run has planned. `old` is the replaced value.
    pub fn changed(&mut self, change: &Change, old: Option<&[u8]>) -> Result<(), Failure> {
        let (count, action) = match change.sign() {
            '+' => (&mut self.created, "create"),
            '~' => (&mut self.replaced, "replace"),
            _ => (&mut self.deleted, "delete"),
        };
        *count += 1;
        if self.is_dry || change.value.is_none() {
            self.list(change.sign(), action, change, old)?;
        }
        Ok(())
    }

    /// Records a key that keeps its other value `old`.
    pub fn differs(&mut self, change: &Change, old: Option<&[u8]>) -> Result<(), Failure> {
        self.differing += 1;
        self.list('!', "leave", change, old)
    }

    /// Records a key that another client has changed.
    pub fn conflicts(&mut self, change: &Change) -> Result<(), Failure> {
        self.conflicting += 1;
        self.list('!', "leave", change, None)
    }

    fn list(
        &mut self,
        sign: char,
        action: &str,
        Change { key, value, .. }: &Change,
        old: Option<&[u8]>,
    ) -> Result<(), Failure> {
        let view = View::default();
        let diff =
            (self.shows_values && old.is_some()).then(|| view.diff(key, old, value.as_deref()));
        if let Some(listed) = &mut self.listed {
            let mut fields = format!(r#""action":"{action}",{}"#, view.json_fields(key, &[]));
            if let Some(diff) = diff {
                fields += r#","diff":"#;
                json::text(&diff, &mut fields);
            }
            listed.push(format!("{{{fields}}}"));
            return Ok(());
        }
        if stdout().is_terminal() && stderr().is_terminal() {
            // Erase the progress line.
            eprint!("\r\x1b[K");
        }
        let mut text = format!("{sign} {}\n", visible(key));
        text.extend(diff.iter().flat_map(|diff| diff.lines()).map(|line| format!("    {line}\n")));
        print(text.as_bytes())
    }

    /// Returns `true` if changes were written, and no key was left alone.
    pub fn has_written_all(&self) -> bool {
        let written = self.created + self.replaced + self.deleted;
        !self.is_dry && written > 0 && self.differing + self.conflicting == 0
    }

    /// Prints the counts, and returns the command's result. `exported` is the export's revision.
    pub fn finish(self, result: Result<(), Failure>, exported: Option<i64>) -> Result<(), Failure> {
        if self.is_dry && result.is_err() {
            return result;
        }
        self.print_counts(result.is_ok())?;
        if let (Some(target), Some(exported)) = (self.revision, exported)
            && target < exported
        {
            eprintln!(
                "Warning: the cluster's revision before the import, {target}, is below the export's revision, {exported}. An import \
                 cannot raise the revision. If clients that cache or watch these keys, such as Kubernetes API servers, \
                 move here from the exported cluster, restart them, or they miss changes without an error. This cluster's own \
                 clients need no restart."
            );
        }
        result?;
        let reasons = [
            (self.differing, "exist with another value; --overwrite replaces them"),
            (self.conflicting, "were changed by another client meanwhile"),
        ];
        let reasons: Vec<_> = counted(&reasons).collect();
        if reasons.is_empty() { Ok(()) } else { Err(Failure::new(exit::ERROR, reasons.join("; "))) }
    }

    fn print_counts(&self, is_complete: bool) -> Result<(), Failure> {
        let Self { is_dry, created, replaced, deleted, equal, leased, expiring, kept, .. } = *self;
        let left = self.differing + self.conflicting;
        if let Some(listed) = &self.listed {
            return print_line(&format!(
                "{{\"dry_run\":{is_dry},\"complete\":{is_complete},\"created\":{created},\"replaced\":{replaced},\
                 \"deleted\":{deleted},\"equal\":{equal},\"left_alone\":{left},\"had_lease\":{leased},\
                 \"still_expire\":{expiring},\"kept_with_lease\":{kept},\"keys\":[{}]}}",
                listed.join(",")
            ));
        }
        let matches = &self.ctl.matches;
        let title = match (is_complete, is_dry) {
            (true, false) => "Done",
            (true, true) => "Dry run",
            (false, _) => "Stopped; run it again when the cause is gone. Confirmed so far",
        };
        let deleted = if matches.is_on("delete-extra") {
            format!("{deleted} deleted, ")
        } else {
            String::new()
        };
        print_line(&format!(
            "{title}: {created} created, {replaced} replaced, {deleted}{equal} equal, {left} left alone."
        ))?;
        let effect = match matches.text("leases") {
            "skip" => "had a lease: they are skipped.",
            _ => "had a lease: those that are created never expire.",
        };
        let notes = [
            (leased, effect),
            (
                expiring,
                "without a lease in the file have one here, and still expire; delete them and import again to keep them.",
            ),
            (kept, "are not in the source, but are kept because they have a lease."),
        ];
        counted(&notes).filter(|_| is_complete).try_for_each(|note| print_line(&note))
    }
}

/// Returns a sentence for each count that is not 0.
fn counted(texts: &[(u64, &str)]) -> impl Iterator<Item = String> {
    texts
        .iter()
        .filter(|(count, _)| *count > 0)
        .map(|(count, text)| format!("{count} key(s) {text}"))
}
