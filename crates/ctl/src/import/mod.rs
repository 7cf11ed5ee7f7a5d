//! `import`: checks a whole file or directory, and then reads it again to write its keys.

mod report;
mod source;
mod write;

use etch_cli::columns::visible;
use etch_cli::progress::Progress;
use etch_cli::{Command, Failure, Flag, Matches};
use etch_client::KeyValue;

use self::report::Report;
use self::source::{Source, Summary};
use self::write::Import;
use crate::connect::Ctl;
use crate::fail::failed;
use crate::get::in_time;
use crate::line::invalid;
use crate::plan::Change;
use crate::{bad_args, bad_feature, exit, groups, words};

const LONG: &str = "Writes the keys of a file from `export` or from `get -w json`; - is standard input. It checks the whole file first.
In a directory, each file that is not hidden is a key, which consists of --prefix and the file's path.
A key that exists with another value is left alone without --overwrite, and the exit status is then 1.
Changes that fit into one transaction are written in one. If a larger import stops, run it again.";

/// The characters in which the prefix of a directory or of `--delete-extra` may end.
const SEPARATORS: &[u8] = b"/:";

/// Returns the definition of the `import` command.
pub fn command() -> Command {
    let leases =
        "For keys that had a lease: skip leaves them out, permanent creates them without one";
    Command::new("import [options] <file or directory>", "Writes the keys of an exported file, or the files of a directory", run)
        .long(LONG)
        .example("  etchctl import shop.jsonl --dry-run\n  etchctl export shop/ | etchctl import - --prefix copy/\n  etchctl import config --prefix shop/config/ --overwrite --delete-extra")
        .group(groups::KV)
        .own()
        .flags(vec![
            Flag::switch("dry-run", "List the changes, and write nothing"),
            Flag::switch("overwrite", "Replace the values of keys that exist; they keep their leases"),
            Flag::text("prefix", "", "Write the keys below this prefix, which replaces the prefix of an export"),
            Flag::switch("delete-extra", "Delete the other keys below --prefix, except keys with a lease"),
            Flag::text("leases", "", leases).values(&["skip", "permanent"]),
        ])
}

fn run(matches: &Matches) -> Result<(), Failure> {
    let [path] = &matches.args[..] else {
        let why = "import command needs one argument as file or directory, or - for standard input";
        return Err(bad_args(why));
    };
    let prefix = words::bytes(matches.text("prefix"));
    check_flags(matches, &prefix)?;
    let prefix = (!prefix.is_empty()).then_some(&prefix[..]);
    let source =
        Source::open(path).map_err(|why| Failure::new(exit::ERROR, format!("{path}: {why}")))?;
    let is_directory = matches!(source, Source::Directory(..));
    if is_directory && !prefix.is_some_and(ends_in_separator) {
        return Err(bad_args("a directory needs a --prefix that ends in / or :, such as shop/"));
    }
    let summary = source
        .check(prefix)
        .map_err(|why| invalid(format!("{path}: {why}; nothing was written")))?;
    check_summary(matches, path, &summary)?;
    let kept_equal = prefix.filter(|_| matches.is_on("delete-extra"));
    if let Some(prefix) = kept_equal.filter(|_| !is_directory) {
        check_nesting(&source, &summary, prefix)?;
    }
    let ctl = Ctl::for_large_requests(matches)?;
    let mut report = Report::new(&ctl, is_directory, summary.leased)?;
    let extra = match kept_equal {
        Some(prefix) => extra_keys(&ctl, prefix, &source, &summary, &mut report)?,
        None => Vec::new(),
    };
    let total = summary.keys.len() as u64;
    let mut result = Import::new(&ctl, &mut report, total).run(&source, prefix, extra);
    let compared = kept_equal.or(prefix.filter(|_| matches.is_on("overwrite")));
    if let Some(prefix) = compared.filter(|_| result.is_ok() && report.has_written_all()) {
        result = check_equal(&ctl, prefix, &source, &summary);
    }
    report.finish(result, summary.header.revision)
}

fn ends_in_separator(prefix: &[u8]) -> bool {
    prefix.last().is_some_and(|last| SEPARATORS.contains(last))
}

/// Refuses a prefix that selects more keys than it names, as a variable that is not set gives.
fn check_flags(matches: &Matches, prefix: &[u8]) -> Result<(), Failure> {
    if !["", "skip", "permanent"].contains(&matches.text("leases")) {
        return Err(bad_feature("--leases must be skip or permanent"));
    }
    if matches.is_given("prefix") && prefix.is_empty() {
        return Err(bad_args("--prefix must not be empty"));
    }
    let has_name = prefix.iter().any(|byte| !SEPARATORS.contains(byte));
    if matches.is_on("delete-extra") && !(has_name && ends_in_separator(prefix)) {
        let why =
            "--delete-extra needs a --prefix that has a name and ends in / or :, such as shop/";
        return Err(bad_args(why));
    }
    Ok(())
}

fn check_summary(matches: &Matches, path: &str, summary: &Summary) -> Result<(), Failure> {
    let Summary { keys, leased, header } = summary;
    let total = keys.len() as u64;
    let leases = matches.text("leases");
    if *leased > 0 && leases.is_empty() {
        return Err(bad_args(format!(
            "{leased} of {total} key(s) had a lease, and leases are not imported: add --leases=skip to leave these keys \
             out, or --leases=permanent to create them so that they never expire; nothing was written"
        )));
    }
    if !matches.is_on("delete-extra") {
        return Ok(());
    }
    if total == if leases == "skip" { *leased } else { 0 } {
        let why = format!("{path} has no keys to import; nothing was deleted");
        return Err(invalid(why).because("to delete all keys of the prefix, use `del --prefix`"));
    }
    // After `export shop`, `--prefix shop/` would move each key to `shop//`.
    if header.prefix.as_ref().is_some_and(|old| !old.is_empty() && !ends_in_separator(old)) {
        return Err(invalid("--delete-extra needs the export of a prefix that ends in / or :"));
    }
    Ok(())
}

/// Refuses the export of a wider prefix that has keys below `prefix`. Those keys would be deleted,
/// and written again further down. Also refuses the export of a narrower prefix, whose keys would
/// move up and replace all their neighbours.
fn check_nesting(source: &Source, summary: &Summary, prefix: &[u8]) -> Result<(), Failure> {
    let exported: &[u8] = summary.header.prefix.as_deref().unwrap_or_default();
    if exported != prefix && exported.starts_with(prefix) {
        return Err(invalid(format!(
            "the export is of the narrower prefix {}, so --delete-extra would delete those keys and their \
             neighbours; nothing was written",
            visible(exported)
        )));
    }
    if exported == prefix || !prefix.starts_with(exported) {
        return Ok(());
    }
    let checked = source.read(None, |record| {
        anyhow::ensure!(
            !record.key.starts_with(prefix),
            "the export is of a wider prefix, so --delete-extra would move its key {} further down",
            visible(&record.key)
        );
        Ok(())
    });
    checked.map(drop).map_err(|why| invalid(format!("{why}; nothing was written")))
}

/// Calls `each` for the keys below `prefix`, at one revision.
fn list(
    ctl: &Ctl,
    prefix: &[u8],
    mut each: impl FnMut(&KeyValue) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut progress = Progress::counting("listing", "keys", None).or_lines();
    // The values are always read, because etcd 3.7 leaves out the leases if only keys are requested.
    let mut pieces = ctl.client.get(prefix.to_vec()).prefix().stream();
    while let Some(piece) = ctl.run(in_time(ctl, pieces.next()))? {
        let kvs = piece.map_err(failed)?.kvs;
        progress.add(kvs.len() as u64);
        kvs.iter().try_for_each(&mut each)?;
    }
    Ok(())
}

/// Plans the deletion of the keys below `prefix` that the source lacks, and that have no lease.
fn extra_keys(
    ctl: &Ctl,
    prefix: &[u8],
    source: &Source,
    summary: &Summary,
    report: &mut Report<'_>,
) -> Result<Vec<Change>, Failure> {
    let mut extra = Vec::new();
    list(ctl, prefix, |kv| {
        let path = &kv.key[prefix.len()..];
        if summary.keys.contains_key(&source::hash(&kv.key)) || source.hides(path) {
            return Ok(());
        }
        if kv.lease != 0 {
            report.kept += 1;
            return Ok(());
        }
        if let Some(directory) = source.empty_directory_of(path) {
            let why = format!("the directory {} is empty; nothing was deleted", visible(directory));
            return Err(invalid(why).because(
                "if it is a git submodule, check it out; to delete its keys, remove the directory",
            ));
        }
        // Copy the key, so that it does not keep the whole response in memory.
        let key = kv.key.to_vec().into();
        extra.push(Change { key, value: None, lease: 0, seen: kv.mod_revision });
        Ok(())
    })?;
    Ok(extra)
}

/// Fails unless the keys below `prefix` equal the source. Extra keys count only with `--delete-extra`.
/// A transaction guards only the keys that it writes, so two imports at once can leave a mix of
/// their sources.
fn check_equal(
    ctl: &Ctl,
    prefix: &[u8],
    source: &Source,
    summary: &Summary,
) -> Result<(), Failure> {
    let skips_leased = ctl.matches.text("leases") == "skip";
    let mut missing = summary.keys.len() as u64 - if skips_leased { summary.leased } else { 0 };
    let keeps_extra = !ctl.matches.is_on("delete-extra");
    let mut is_equal = true;
    list(ctl, prefix, |kv| {
        match summary.keys.get(&source::hash(&kv.key)) {
            None if keeps_extra => {}
            None => is_equal &= kv.lease != 0 || source.hides(&kv.key[prefix.len()..]),
            Some((_, true)) if skips_leased => {}
            Some((value, _)) => missing -= u64::from(*value == source::hash(&kv.value)),
        }
        Ok(())
    })?;
    if is_equal && missing == 0 {
        return Ok(());
    }
    let why = format!(
        "another client has changed keys below {} meanwhile, so they differ from the source",
        visible(prefix)
    );
    Err(Failure::new(exit::ERROR, why))
}
