//! Runs the child processes of `watch` and `lock`.

use std::env::{split_paths, var_os};
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};

use anyhow::{anyhow, bail};
use rustix::fs::{Access, AtFlags, CWD, accessat};
use serde::{Deserialize, Serialize};

use crate::{exit, words};

/// The failure of a child process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChildError {
    /// The error message, worded as in Go's `os/exec`.
    pub why: String,
    /// The child's exit status: 1 if the child could not be started, and 255 if a signal killed it.
    pub code: u8,
}

impl ChildError {
    /// Creates the failure for a child that could not be started or waited for.
    pub fn new(why: impl std::fmt::Display) -> Self {
        Self { why: why.to_string(), code: exit::ERROR }
    }
}

/// Starts the command in `words` with extra environment variables and without standard input.
pub fn start(
    words: &[String],
    variables: Vec<(&'static str, OsString)>,
) -> Result<Child, ChildError> {
    let words: Vec<OsString> =
        words.iter().map(|word| OsString::from_vec(words::bytes(word).into())).collect();
    let name = &words[0];
    let file = find(name, &var_os("PATH").unwrap_or_default()).map_err(ChildError::new)?;
    let mut command = Command::new(&file);
    command.arg0(name).args(&words[1..]).envs(variables).stdin(Stdio::null());
    command.spawn().map_err(|e| ChildError::new(etch_gotext::io_error("fork/exec", &file, &e)))
}

/// Like [`start`], but waits for the command to exit.
pub async fn run(
    words: &[String],
    variables: Vec<(&'static str, OsString)>,
) -> Result<(), ChildError> {
    let mut child = start(words, variables)?;
    let waited = tokio::task::spawn_blocking(move || child.wait()).await;
    judge(waited.map_err(ChildError::new)?.map_err(ChildError::new)?)
}

/// Converts a child's exit status to a result.
pub fn judge(status: ExitStatus) -> Result<(), ChildError> {
    match (status.code(), status.signal()) {
        (Some(0), _) => Ok(()),
        (Some(code), _) => {
            // An exit status has eight bits, so the cast loses nothing.
            Err(ChildError { why: format!("exit status {code}"), code: code as u8 })
        }
        (None, Some(number)) => {
            let dumped = if status.core_dumped() { " (core dumped)" } else { "" };
            Err(ChildError { why: format!("signal: {}{dumped}", signal(number)), code: u8::MAX })
        }
        (None, None) => Err(ChildError::new("it has not ended")),
    }
}

/// Looks up an executable in `path`, as Go's `exec.LookPath` does. A match in a relative directory
/// is refused, because anybody could have put that file into the current directory.
fn find(name: &OsStr, path: &OsStr) -> anyhow::Result<PathBuf> {
    if name.is_empty() {
        bail!("exec: no command");
    }
    if name.as_bytes().contains(&b'/') {
        return Ok(name.into());
    }
    let wrong = |why| anyhow!("exec: {}: {why}", etch_gotext::quote(name.as_bytes()));
    // An empty `PATH` has no directories, whereas an empty entry in `PATH` means the current
    // directory.
    let found = split_paths(path)
        .filter(|_| !path.is_empty())
        .map(|directory| directory.join(name))
        .find(|file| is_executable(file));
    match found {
        Some(file) if file.is_absolute() => Ok(file),
        Some(_) => Err(wrong("cannot run executable found relative to current directory")),
        None => Err(wrong("executable file not found in $PATH")),
    }
}

fn is_executable(file: &Path) -> bool {
    // Lossy: as in a shell, the search skips a file that cannot be used.
    !file.is_dir() && accessat(CWD, file, Access::EXEC_OK, AtFlags::EACCESS).is_ok()
}

/// Returns Go's name for a signal.
fn signal(number: i32) -> String {
    let name = match number {
        1 => "hangup",
        2 => "interrupt",
        3 => "quit",
        4 => "illegal instruction",
        6 => "aborted",
        7 => "bus error",
        8 => "floating point exception",
        9 => "killed",
        11 => "segmentation fault",
        13 => "broken pipe",
        14 => "alarm clock",
        15 => "terminated",
        _ => return format!("signal {number}"),
    };
    name.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ended(words: &[&str]) -> Result<(), ChildError> {
        let words: Vec<String> = words.iter().map(|word| (*word).to_owned()).collect();
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        runtime.block_on(run(&words, vec![("ETCD_TEST", "a\nb".into())]))
    }

    #[test]
    fn commands_are_found_by_absolute_directories_alone() {
        let find = |name: &str, path: &str| {
            find(name.as_ref(), path.as_ref()).map_err(|why| why.to_string())
        };
        let relative = "exec: \"sh\": cannot run executable found relative to current directory";
        let missing = |name| Err(format!("exec: \"{name}\": executable file not found in $PATH"));
        assert_eq!(find("sh", "/nowhere:/bin:."), Ok("/bin/sh".into()));
        assert_eq!(find("./sh", ""), Ok("./sh".into()));
        assert_eq!(find("sh", ""), missing("sh"));
        // Directories and files without execute permission are skipped.
        assert_eq!(find("src", "."), missing("src"));
        assert_eq!(find("Cargo.toml", "."), missing("Cargo.toml"));
        assert_eq!(find("", "/bin"), Err("exec: no command".into()));
        let back = "../".repeat(32);
        for path in [format!("{back}bin"), format!("{back}bin:/bin")] {
            assert_eq!(find("sh", &path), Err(relative.to_owned()), "{path}");
        }
    }

    #[test]
    fn ends_are_told_as_go_tells_them() {
        assert_eq!(ended(&["sh", "-c", "test \"$ETCD_TEST\" = 'a\nb'"]), Ok(()));
        let rows: [(&[&str], &str, u8); 4] = [
            (&["sh", "-c", "exit 3"], "exit status 3", 3),
            (&["sh", "-c", "kill -9 $$"], "signal: killed", 255),
            (&["no-such-thing"], "exec: \"no-such-thing\": executable file not found in $PATH", 1),
            (&["/no/such"], "fork/exec /no/such: no such file or directory", 1),
        ];
        for (words, why, code) in rows {
            assert_eq!(ended(words), Err(ChildError { why: why.into(), code }), "{words:?}");
        }
    }
}
