//! Checks the project rules that the compiler cannot check: file headers, file sizes, dependencies
//! between crates, and the determinism of the core crates.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::anyhow;

/// The maximum number of lines in a source file.
const LINES_MAX: usize = 700;

/// The workspace crates that each crate may depend on. All other dependencies between them are
/// forbidden.
const ARROWS: &[(&str, &[&str])] = &[
    ("api", &[]),
    ("gotext", &[]),
    ("mutant", &[]),
    ("overload", &[]),
    ("per-thread", &[]),
    ("piecewise", &[]),
    ("protobuf-build", &[]),
    ("disk", &["api", "mutant", "per-thread", "piecewise"]),
    ("state", &["api", "disk", "mutant", "per-thread"]),
    ("raft-node", &["api", "disk", "mutant", "state"]),
    ("auto-join-types", &[]),
    ("cluster", &["auto-join-types", "mutant", "state"]),
    ("archive", &["api", "disk", "mutant", "state", "raft-node", "gotext"]),
    ("archive-store", &["archive", "config", "disk", "net", "tls", "gotext"]),
    (
        "archive-tool",
        &["archive", "archive-store", "cli", "client", "ctl", "disk", "state", "gotext"],
    ),
    ("rpc", &["api", "os"]),
    ("net", &["gotext"]),
    ("raft-transport", &["api", "net", "gotext"]),
    ("tls", &["net", "overload", "gotext"]),
    ("os", &["api", "net", "gotext", "per-thread"]),
    ("cli", &["gotext", "piecewise"]),
    ("values", &["gotext"]),
    ("config", &["api", "cli", "os", "net", "tls", "gotext", "auto-join-types"]),
    // `member` serves no clients, so it must not use `rpc` or `transcode`.
    (
        "member",
        &[
            "api",
            "client",
            "config",
            "disk",
            "mutant",
            "os",
            "net",
            "raft-node",
            "raft-transport",
            "state",
            "tls",
            "gotext",
            "cluster",
        ],
    ),
    ("transcode", &["api", "rpc", "gotext"]),
    // `ctl` never opens a data directory.
    (
        "ctl",
        &[
            "api",
            "cli",
            "client",
            "cluster",
            "config",
            "net",
            "piecewise",
            "raft-transport",
            "tls",
            "values",
            "gotext",
        ],
    ),
    ("client", &["api", "net", "tls", "gotext"]),
    (
        "server",
        &[
            "api",
            "archive",
            "archive-store",
            "client",
            "disk",
            "net",
            "state",
            "raft-node",
            "raft-transport",
            "rpc",
            "os",
            "overload",
            "tls",
            "transcode",
            "values",
            "config",
            "member",
            "cluster",
            "gotext",
            "per-thread",
        ],
    ),
    ("proxy", &["api", "cli", "rpc", "os", "net", "tls", "transcode", "client", "gotext"]),
    // `utl` never connects to a member.
    ("utl", &["api", "cli", "config", "disk", "net", "raft-node", "state", "values", "gotext"]),
    (
        "etch",
        &[
            "archive-tool",
            "cli",
            "config",
            "gotext",
            "cluster",
            "tls",
            "os",
            "member",
            "net",
            "server",
            "ctl",
            "utl",
            "proxy",
        ],
    ),
    // Test-only crates, which no released crate may depend on.
    ("bench", &["api"]),
    (
        "fuzz",
        &[
            "api",
            "archive",
            "config",
            "disk",
            "state",
            "raft-transport",
            "rpc",
            "server",
            "tls",
            "values",
            "cli",
            "ctl",
            "gotext",
            "cluster",
            "net",
            "proxy",
            "transcode",
            "utl",
        ],
    ),
    ("loom", &["api", "disk", "mutant", "os", "state", "raft-node"]),
    ("sim", &["api", "archive", "disk", "mutant", "state", "raft-node", "cluster"]),
    ("torture", &["api", "disk", "sim"]),
];

/// Crates that must stay deterministic.
const CORE: &[&str] = &[
    "crates/disk",
    "crates/state",
    "crates/raft-node",
    "crates/cluster",
    "crates/archive",
    "tests/sim",
];
/// The lints that every deterministic crate must deny. `clippy.toml` lists the disallowed methods
/// and types.
const CORE_LINTS: &[&str] = &[
    "deny(clippy::disallowed_methods, clippy::disallowed_types)",
    "deny(clippy::iter_over_hash_type)",
];
/// Runtimes and sources of randomness, on which no deterministic crate may depend.
const CORE_BANNED_CRATES: &[&str] = &["tokio", "rand", "fastrand", "getrandom"];

/// The files of `etch-raft-node` that may use raft-rs directly: its wrapper and its log storage. Other
/// files may use only its message types.
const RAFT_USERS: &[&str] = &[
    "crates/raft-node/src/consensus.rs",
    "crates/raft-node/src/consensus/flow.rs",
    "crates/raft-node/src/log.rs",
];

/// The shipped code that may recover a poisoned lock. Other locks that ignore a panic are those of
/// `parking_lot`.
const POISON_USERS: &[&str] = &[
    // The client and its libraries do not add `parking_lot` to the programs that use them.
    "crates/client/",
    "crates/net/",
    "crates/overload/",
    "crates/tls/",
    // loom checks these locks, and has the interface of std.
    "crates/member/src/inbox.rs",
    "crates/member/src/threads/shared_driver.rs",
    "crates/raft-node/src/view.rs",
    "crates/state/src/auth/mod.rs",
    "crates/state/src/lease/table.rs",
    "crates/state/src/watch/queue.rs",
    // With the locks of `parking_lot`, the public type `Server` would not be `UnwindSafe`.
    "crates/member/src/lifecycle.rs",
    "crates/member/src/thread_group.rs",
    // The writer's lock in this file must be poisoned by a panic.
    "crates/disk/src/backend/bolt.rs",
];

/// The page that says why we use each crate.
const DECISIONS: &str = "docs/internals/decisions.md";

/// The file that defines the etcd version that etch reports.
const RELEASE: &str = "crates/api/src/lib.rs";

/// The page that numbers the invariants.
const INVARIANTS: &str = "docs/internals/invariants.md";

/// Markers of unfinished work, which source files must not contain.
const LEFT_OPEN: &[&str] = &["TODO", "FIXME", "XXX", "todo!(", "unimplemented!("];

/// Runs every rule and reports all that they find.
pub fn run(root: &Path) -> anyhow::Result<()> {
    let mut found = Vec::new();
    let mut files = Vec::new();
    for dir in ["crates", "tests", "xtask"] {
        sources(&root.join(dir), &mut files)?;
    }
    for file in &files {
        let text = fs::read_to_string(file).map_err(|e| anyhow!("{}: {e}", file.display()))?;
        let name = file.trim_prefix(root).display().to_string();
        check_file(&name, &text, &mut found);
        crate::layers::check(&name, &text, &mut found);
        crate::lookups::check(&name, &text, &mut found);
    }
    for name in CORE {
        let read = |file| {
            fs::read_to_string(root.join(name).join(file)).map_err(|e| anyhow!("{name}: {e}"))
        };
        check_core(name, &read("src/lib.rs")?, &read("Cargo.toml")?, &mut found);
    }
    for name in ["Cargo.lock", "tests/fuzz/libfuzzer/Cargo.lock"] {
        let lock = fs::read_to_string(root.join(name)).map_err(|e| anyhow!("{name}: {e}"))?;
        check_patch(name, &lock, &mut found);
    }
    check_dependencies(root, &mut found)?;
    check_release(root, &files, &mut found)?;
    check_manifests(root, &mut found)?;
    check_invariants(root, &files, &mut found)?;
    if found.is_empty() {
        println!("tidy: {} files, all in order", files.len());
        return Ok(());
    }
    Err(anyhow!("tidy:\n  {}", found.join("\n  ")))
}

fn check_file(name: &str, text: &str, found: &mut Vec<String>) {
    if !text.starts_with("//!") {
        found.push(format!(
            "{name}: the first line must be a `//!` comment that says what the file contains"
        ));
    }
    let lines = text.lines().count();
    if lines > LINES_MAX {
        found.push(format!("{name}: {lines} lines, {LINES_MAX} at the most"));
    }
    // Skip this file, which contains the patterns that the rules search for.
    if name.ends_with("tidy.rs") {
        return;
    }
    let may_recover_locks =
        !name.starts_with("crates/") || POISON_USERS.iter().any(|user| name.starts_with(user));
    for (at, line) in text.lines().enumerate() {
        if line.contains("PoisonError::into_inner") && !may_recover_locks {
            found.push(format!("{name}:{}: use a lock of `parking_lot`", at + 1));
        }
        if let Some(word) = LEFT_OPEN.iter().find(|w| line.contains(*w)) {
            found.push(format!("{name}:{}: `{word}`: finish it or file it", at + 1));
        }
        // A temporary directory with a hand-picked name can collide with another test's directory, and is
        // left behind when the test fails.
        if line.contains("temp_dir()") && !line.contains("tempfile::env::temp_dir()") {
            found.push(format!("{name}:{}: `temp_dir()`: use `tempfile::tempdir()`", at + 1));
        }
        // With anyhow's context, `{}` omits the cause. A getter `context()` has no argument.
        let adds_context = line.contains(".context(") && !line.contains(".context()");
        if adds_context || line.contains(".with_context(") {
            found.push(format!("{name}:{}: `context` hides the cause: use `anyhow!`", at + 1));
        }
    }
    if name.starts_with("crates/raft-node/") && !RAFT_USERS.contains(&name) {
        check_raft(name, text, found);
    }
    if name.starts_with("crates/client/src/") {
        check_examples(name, text, found);
    }
}

/// Checks that a deterministic crate enables the required clippy lints and has no banned
/// dependency.
fn check_core(name: &str, lib: &str, manifest: &str, found: &mut Vec<String>) {
    for lint in CORE_LINTS.iter().filter(|lint| !lib.contains(*lint)) {
        found.push(format!("{name}/src/lib.rs: a crate of the core needs `{lint}`"));
    }
    let lines = manifest.lines().skip_while(|line| *line != "[dependencies]").skip(1);
    let used =
        lines.take_while(|line| !line.starts_with('[')).flat_map(|l| l.split(['.', ' ']).next());
    for banned in used.filter(|used| CORE_BANNED_CRATES.contains(used)) {
        found.push(format!("{name}/Cargo.toml: the core must not depend on `{banned}`"));
    }
}

/// Checks that raft-rs is used only through its wrapper, since its internals change between
/// releases.
fn check_raft(name: &str, text: &str, found: &mut Vec<String>) {
    for (at, line) in text.lines().enumerate() {
        if line.split("raft::").skip(1).any(|path| !path.starts_with("eraftpb")) {
            found.push(format!("{name}:{}: use raft-rs through {}", at + 1, RAFT_USERS[0]));
        }
    }
}

/// Checks that a lock file has only the workspace's `protobuf-build`. Cargo merely warns of a patch
/// that no longer applies, and the build then fails only on a Mac.
fn check_patch(name: &str, lock: &str, found: &mut Vec<String>) {
    let is_outside =
        |entry: &str| entry.contains("name = \"protobuf-build\"") && entry.contains("source = ");
    if lock.split("[[package]]").any(is_outside) {
        found.push(format!("{name}: `protobuf-build` must come from crates/protobuf-build"));
    }
}

/// Each crate that the workspace depends on has its reason in [`DECISIONS`].
fn check_dependencies(root: &Path, found: &mut Vec<String>) -> anyhow::Result<()> {
    let read = |name: &str| fs::read_to_string(root.join(name)).map_err(|e| anyhow!("{name}: {e}"));
    let manifest = read("Cargo.toml")?;
    let page = read(DECISIONS)?;
    let section = manifest.split("[workspace.dependencies]").nth(1).unwrap_or_default();
    for line in section.lines().take_while(|line| !line.starts_with('[')) {
        let name = line.split([' ', '=']).next().unwrap_or_default();
        let is_ours =
            name.is_empty() || name.starts_with(['#', '}', ']']) || name.starts_with("etch-");
        if !is_ours && !page.contains(&format!("`{name}`")) {
            found.push(format!("{DECISIONS}: no row says why we use `{name}`"));
        }
    }
    Ok(())
}

/// Checks that the etcd version is written only in [`RELEASE`], so that an update cannot leave
/// clients seeing two versions.
fn check_release(root: &Path, files: &[PathBuf], found: &mut Vec<String>) -> anyhow::Result<()> {
    let read =
        |path: &Path| fs::read_to_string(path).map_err(|e| anyhow!("{}: {e}", path.display()));
    let home = root.join(RELEASE);
    let text = read(&home)?;
    let release =
        text.split("const ETCD_VERSION: &str = \"").nth(1).and_then(|t| t.split('"').next());
    let release = release.ok_or_else(|| anyhow!("{RELEASE}: no ETCD_VERSION"))?;
    for file in files.iter().filter(|file| **file != home && file.starts_with(root.join("crates")))
    {
        let name = file.trim_prefix(root).display().to_string();
        if name.ends_with("tests.rs") || name.contains("/tests/") {
            continue;
        }
        let text = read(file)?;
        let code = text.split("#[cfg(test)]").next().unwrap_or(&text);
        for (at, line) in code.lines().enumerate() {
            if line.contains(release) && !line.trim_start().starts_with("//") {
                found.push(format!(
                    "{name}:{}: use `etch_api::ETCD_VERSION`, not {release}",
                    at + 1
                ));
            }
        }
    }
    Ok(())
}

/// Checks that the client's doc examples are run, and not only compiled.
fn check_examples(name: &str, text: &str, found: &mut Vec<String>) {
    for (at, line) in text.lines().enumerate().filter(|(_, line)| line.contains("```")) {
        if ["no_run", "ignore", "compile_fail"].iter().any(|word| line.contains(word)) {
            found.push(format!("{name}:{}: an example runs, on an `etch_server::Cluster`", at + 1));
        }
    }
}

/// Checks that each `Cargo.toml` depends only on the workspace crates that [`ARROWS`] allows, and
/// that each packaged crate has the licence.
fn check_manifests(root: &Path, found: &mut Vec<String>) -> anyhow::Result<()> {
    for entry in [list(&root.join("crates"))?, list(&root.join("tests"))?].concat() {
        let manifest = entry.join("Cargo.toml");
        let Ok(text) = fs::read_to_string(&manifest) else { continue };
        let krate = entry.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let Some((_, allowed)) = ARROWS.iter().find(|(name, _)| *name == krate) else {
            found.push(format!("{krate}: not in tidy's map of arrows"));
            continue;
        };
        let is_packaged = !text.lines().any(|line| line == "publish = false");
        if is_packaged && fs::metadata(entry.join("LICENSE")).is_err() {
            found.push(format!("{krate}: a packaged crate needs a link to ../../LICENSE"));
        }
        let normal = text.split("[dev-dependencies]").next().unwrap_or(&text);
        for line in normal.lines().filter(|l| l.starts_with("etch-")) {
            let used = line.trim_start_matches("etch-");
            let used = used.split(['.', ' ', '=']).next().unwrap_or_default();
            if !allowed.contains(&used) {
                found.push(format!("{krate}: must not use `etch-{used}`"));
            }
        }
    }
    Ok(())
}

/// Every number in [`INVARIANTS`] is cited by code, and code cites no number that is not there.
fn check_invariants(root: &Path, files: &[PathBuf], found: &mut Vec<String>) -> anyhow::Result<()> {
    let page =
        fs::read_to_string(root.join(INVARIANTS)).map_err(|e| anyhow!("{INVARIANTS}: {e}"))?;
    let listed: Vec<&str> = page
        .lines()
        .filter_map(|l| l.strip_prefix("## I"))
        .filter_map(|l| l.split_whitespace().next())
        .collect();
    let mut cited = Vec::new();
    for file in files.iter().filter(|f| !f.ends_with("tidy.rs")) {
        let text = fs::read_to_string(file).map_err(|e| anyhow!("{}: {e}", file.display()))?;
        for part in text.split("invariant I").skip(1) {
            cited.push(part.chars().take_while(char::is_ascii_digit).collect::<String>());
        }
    }
    for number in &listed {
        if !cited.iter().any(|c| c == number) {
            found.push(format!("{INVARIANTS}: I{number} is cited by no assert and no test"));
        }
    }
    for number in cited.iter().filter(|c| !listed.contains(&c.as_str())) {
        found.push(format!("invariant I{number} is cited but not listed in {INVARIANTS}"));
    }
    Ok(())
}

fn sources(dir: &Path, out: &mut Vec<PathBuf>) -> anyhow::Result<()> {
    for path in list(dir)? {
        if path.is_dir() {
            // Skip generated code, build output and third-party files.
            if !["generated", "target", "node_modules"].iter().any(|name| path.ends_with(name)) {
                sources(&path, out)?;
            }
        } else if path.extension().is_some_and(|e| e == "rs") {
            out.push(path);
        }
    }
    Ok(())
}

fn list(dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let entries = fs::read_dir(dir).map_err(|e| anyhow!("{}: {e}", dir.display()))?;
    let mut out: Vec<PathBuf> = entries.flatten().map(|e| e.path()).collect();
    out.sort();
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(name: &str, text: &str) -> Vec<String> {
        let mut out = Vec::new();
        check_file(name, text, &mut out);
        out
    }

    #[test]
    fn a_file_without_a_header_is_found() {
        assert_eq!(found("crates/rpc/src/a.rs", "fn a() {}\n").len(), 1);
        assert!(found("crates/rpc/src/a.rs", "//! A.\n").is_empty());
    }

    #[test]
    fn a_temporary_directory_that_is_named_by_hand_is_found() {
        let name = "crates/rpc/tests/a.rs";
        assert_eq!(found(name, "//! A.\nlet dir = env::temp_dir()\n.join(name);\n").len(), 1);
        assert!(found(name, "//! A.\nlet dir = tempfile::tempdir();\n").is_empty());
    }

    #[test]
    fn context_that_hides_the_cause_of_an_error_is_found() {
        let name = "crates/rpc/src/a.rs";
        assert_eq!(found(name, "//! A.\nread().context(\"a\")?;\n").len(), 1);
        assert_eq!(found(name, "//! A.\nread().with_context(|| name)?;\n").len(), 1);
        assert!(found(name, "//! A.\nparse(change.context())?;\n").is_empty());
    }

    #[test]
    fn a_poisoned_lock_that_is_recovered_is_found_outside_the_exceptions() {
        let text = "//! A.\nmutex.lock().unwrap_or_else(PoisonError::into_inner);\n";
        assert_eq!(found("crates/rpc/src/a.rs", text).len(), 1);
        assert!(found("crates/client/src/a.rs", text).is_empty());
    }

    #[test]
    fn a_core_crate_without_the_lints_or_with_a_runtime_is_found() {
        let count = |lib: &str, manifest: &str| {
            let mut found = Vec::new();
            check_core("crates/raft-node", lib, manifest, &mut found);
            found.len()
        };
        let lib = CORE_LINTS.concat();
        assert_eq!(count(&lib, "[dependencies]\n[dev-dependencies]\ntokio.workspace = true"), 0);
        assert_eq!(count(&lib, "[dependencies]\ntokio.workspace = true"), 1);
        assert_eq!(count(CORE_LINTS[0], ""), 1);
    }

    #[test]
    fn raft_rs_is_found_outside_its_wrapper_but_not_its_messages() {
        let text = "//! A.\nuse raft::RawNode;\n";
        assert_eq!(found("crates/raft-node/src/a.rs", text).len(), 1);
        assert!(found(RAFT_USERS[0], text).is_empty());
        assert!(
            found("crates/raft-node/src/a.rs", "//! A.\nuse raft::eraftpb::Entry;\n").is_empty()
        );
    }

    #[test]
    fn an_example_that_does_not_run_is_found() {
        let text = |fence: &str| format!("//! A.\n/// ```{fence}\n/// ```\npub fn a() {{}}\n");
        let name = "crates/client/src/a.rs";
        for fence in ["no_run", "rust,no_run", "ignore"] {
            assert_eq!(found(name, &text(fence)).len(), 1, "{fence}");
        }
        assert!(found(name, &text("")).is_empty());
    }

    #[test]
    fn the_tree_is_tidy() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("has a parent");
        if let Err(why) = run(root) {
            panic!("{why}");
        }
    }
}
