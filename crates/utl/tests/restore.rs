//! Tests `snapshot restore` with various target directories. The comparison with etcd is in
//! `tests/interop`.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use etch_disk::backend::{Bolt, Options};
use etch_disk::fs::RealDisk;

/// A temporary directory that contains an empty database named `db`.
struct Dir(tempfile::TempDir);

impl Dir {
    fn new() -> Self {
        let dir = Self(tempfile::tempdir().expect("a directory"));
        let made =
            Bolt::open(Arc::new(RealDisk::new()), &dir.0.path().join("db"), Options::default());
        drop(made.expect("a database"));
        dir
    }

    /// Restores `db` and returns the exit status. The flags' values are paths relative to this
    /// directory.
    fn restore(&self, flags: &[(&str, &str)]) -> u8 {
        let mut words = vec!["snapshot".to_owned(), "restore".to_owned()];
        words.extend([
            self.0.path().join("db").display().to_string(),
            "--skip-hash-check".to_owned(),
        ]);
        words.extend(
            flags.iter().map(|(flag, path)| format!("{flag}={}/{path}", self.0.path().display())),
        );
        etch_utl::run("etchutl", &words)
    }

    /// Returns the sorted names of the entries in the directory `path`.
    fn names(&self, path: &str) -> Vec<String> {
        let found = fs::read_dir(self.0.path().join(path)).into_iter().flatten().flatten();
        let mut names: Vec<String> =
            found.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
        names.sort();
        names
    }
}

fn is_log(names: &[String]) -> bool {
    names.iter().any(|name| Path::new(name).extension().is_some_and(|end| end == "wal"))
}

#[test]
fn the_log_may_be_told_to_lie_where_it_would_anyway() {
    let dir = Dir::new();
    for (data, log) in
        [("a", "a/member/wal"), ("b", "b/member/wal/"), ("c", "c/wal"), ("d", "d.wal/")]
    {
        assert_eq!(dir.restore(&[("--data-dir", data), ("--wal-dir", log)]), 0, "{log}");
        assert!(is_log(&dir.names(log)), "{log}");
        assert!(dir.names(&format!("{data}/member/snap")).contains(&"db".to_owned()), "{log}");
    }
}

/// A restore can be killed by a signal, or by running out of memory.
#[test]
fn a_restore_that_was_stopped_can_be_repeated() {
    let dir = Dir::new();
    let work = dir.0.path().join("x/member.restoring");
    fs::create_dir_all(work.join("snap")).expect("a directory");
    fs::write(work.join("snap/db"), "half of it").expect("a file");
    let other = fs::File::open(&work).expect("a directory");
    other.lock().expect("a restore that goes on");
    assert_eq!(dir.restore(&[("--data-dir", "x")]), 1);
    assert_eq!(dir.names("x/member.restoring/snap"), ["db"]);
    drop(other);
    assert_eq!(dir.restore(&[("--data-dir", "x")]), 0);
    assert_eq!(dir.names("x"), ["member"]);
}

#[test]
fn the_log_does_not_take_the_place_of_the_data() {
    let dir = Dir::new();
    for log in ["x", "x/member", "x/member/snap"] {
        assert_eq!(dir.restore(&[("--data-dir", "x"), ("--wal-dir", log)]), 1, "{log}");
        assert_eq!(dir.names(""), ["db"], "{log}");
    }
}
