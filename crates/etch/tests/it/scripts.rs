//! Runs the shell scripts of `tests/compat` against the program. They need bash, tar and xz.

use std::fs;
use std::path::Path;
use std::process::Command;

#[test]
fn data_of_released_commits_opens() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/compat");
    let files = fs::read_dir(&directory).unwrap().map(|entry| entry.unwrap().path());
    let scripts: Vec<_> =
        files.filter(|path| path.extension().is_some_and(|e| e == "sh")).collect();
    assert!(!scripts.is_empty(), "no scripts in {}", directory.display());
    let mut failures = String::new();
    for script in scripts {
        let mut bash = Command::new("bash");
        let output =
            bash.arg(&script).env("ETCH_BIN", env!("CARGO_BIN_EXE_etch")).output().unwrap();
        if !output.status.success() {
            let errors = String::from_utf8_lossy(&output.stderr);
            failures += &format!("{}: {}\n{errors}\n", script.display(), output.status);
        }
    }
    assert!(failures.is_empty(), "{failures}");
}
