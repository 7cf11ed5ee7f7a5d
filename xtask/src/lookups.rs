//! Checks that shipped code does not take an error of the file system for a missing file.
//!
//! Clippy cannot do this, because its one list of disallowed methods belongs to the core. The check
//! reads text, so it finds only an error that is dropped directly after the call.

/// The beginning of a comment that allows the calls in the next two lines, and gives the reason.
const EXCUSE: &str = "// Lossy: ";

/// The methods of `Path` that return false for every error.
const PREDICATES: &[&str] = &[".exists()", ".is_dir()", ".is_file()", ".is_symlink()"];

/// The receivers whose methods of the same names do no I/O. The last two are nodes of the v2 store.
const LOOKED_UP: &[&str] = &["metadata", "metadata()?", "file_type", "file_type()", "node", "held"];

/// The ends of the names of the functions that look up a path.
const LOOKUPS: &[&str] = &["exists(", "metadata(", "read_dir("];

/// The calls that drop the error of a lookup.
const DISCARDS: &[&str] = &[
    ".ok()",
    ".is_ok",
    ".is_err",
    ".unwrap_or",
    ".map_or",
    ".into_iter()",
    "?.flatten()",
    "?.filter_map(Result::ok)",
];

/// Checks one file, given by its path from the root.
pub fn check(name: &str, text: &str, found: &mut Vec<String>) {
    let is_test = name.ends_with("tests.rs") || name.contains("/tests/");
    if !name.starts_with("crates/") || !name.contains("/src/") || is_test {
        return;
    }
    let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or(text);
    let lines: Vec<&str> = code.lines().map(str::trim_start).collect();
    for at in lossy_calls(code) {
        let line = code[..at].matches('\n').count();
        let is_excused = lines[line.saturating_sub(2)..line].iter().any(|l| l.starts_with(EXCUSE));
        if !is_excused && !lines[line].starts_with("//") {
            found.push(format!(
                "{name}:{}: only `NotFound` means absent: handle the error, or give a reason in `{EXCUSE}...`",
                line + 1
            ));
        }
    }
}

/// Returns the offsets of the calls that drop an error.
fn lossy_calls(code: &str) -> Vec<usize> {
    let calls = |names: &'static [&str]| names.iter().flat_map(|name| code.match_indices(*name));
    let on_paths = calls(PREDICATES)
        .filter(|(at, _)| !LOOKED_UP.iter().any(|receiver| code[..*at].ends_with(receiver)));
    let discarded = calls(LOOKUPS).filter(|(at, _)| {
        let next: String = after_call(&code[*at..]).split_whitespace().take(2).collect();
        DISCARDS.iter().any(|discard| next.starts_with(discard))
    });
    on_paths.chain(discarded).map(|(at, _)| at).collect()
}

/// Returns the text after the parenthesis that closes the first call.
fn after_call(code: &str) -> &str {
    let mut depth = 0;
    for (at, character) in code.char_indices() {
        match character {
            '(' => depth += 1,
            ')' if depth == 1 => return &code[at + 1..],
            ')' => depth -= 1,
            _ => {}
        }
    }
    ""
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(name: &str, text: &str) -> usize {
        let mut found = Vec::new();
        check(name, text, &mut found);
        found.len()
    }

    #[test]
    fn a_dropped_error_of_a_lookup_is_found() {
        for text in [
            "if path.exists() {",
            "dir.join(name).is_dir()",
            "fs::metadata(dir.join(name)).is_ok()",
            "disk.exists(&path)\n    .unwrap_or(false)",
            "path.try_exists().is_ok_and(|found| found)",
            "fs::read_dir(dir)?\n    .flatten()",
            "// Lossy: a hint.\n\n\npath.is_file()",
        ] {
            assert_eq!(count("crates/utl/src/a.rs", text), 1, "{text}");
            assert_eq!(count("crates/utl/tests/a.rs", text), 0, "{text}");
        }
    }

    #[test]
    fn a_handled_or_explained_error_is_accepted() {
        for text in [
            "if path.try_exists()? {",
            "fs::metadata(path)?.len()",
            "metadata.is_dir()",
            "// Lossy: a hint.\npath.is_file()",
            "#[cfg(test)]\nmod tests {\npath.exists()",
        ] {
            assert_eq!(count("crates/utl/src/a.rs", text), 0, "{text}");
        }
    }
}
