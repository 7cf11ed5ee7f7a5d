//! Reads the memory limit of this process from its cgroup, version 1 or 2.

use std::fs;
use std::path::{Path, PathBuf};

/// The conventional mount point of cgroups.
const ROOT: &str = "/sys/fs/cgroup";
/// Version 1 reports "no limit" as a value of at least this.
const NO_LIMIT: u64 = 1 << 62;

/// The line of version 1's `memory.stat` with the lowest limit of all ancestors. In a container it is the only sign of
/// a parent's limit.
const INHERITED: &str = "hierarchical_memory_limit ";

/// A cgroup with a limit.
#[derive(Debug, PartialEq, Eq)]
pub struct Cgroup {
    dir: PathBuf,
    names: &'static CgroupFiles,
}

/// The file names of one cgroup version, and the entries of `memory.stat` that count reclaimable memory.
#[derive(Debug, PartialEq, Eq)]
struct CgroupFiles {
    /// Files with a limit; the lowest counts.
    limits: &'static [&'static str],
    usage: &'static str,
    free: &'static [&'static str],
}

static V2: CgroupFiles = CgroupFiles {
    // Above `memory.high` the kernel throttles a process until it hardly runs.
    limits: &["memory.max", "memory.high"],
    usage: "memory.current",
    free: &["active_file", "inactive_file", "slab_reclaimable"],
};
static V1: CgroupFiles = CgroupFiles {
    limits: &["memory.limit_in_bytes"],
    usage: "memory.usage_in_bytes",
    free: &["total_active_file", "total_inactive_file"],
};

impl Cgroup {
    /// Of this process's cgroups and their ancestors, the one with the lowest limit.
    pub fn of_this_process() -> Option<Self> {
        Self::find(Path::new(ROOT), &fs::read_to_string("/proc/self/cgroup").ok()?)
    }

    pub(super) fn find(root: &Path, listed: &str) -> Option<Self> {
        let levels = directories(root, listed).into_iter().filter_map(|(is_v2, dir)| {
            let cgroup = Self { dir, names: if is_v2 { &V2 } else { &V1 } };
            cgroup.limit().filter(|limit| *limit > 0).map(|limit| (limit, cgroup))
        });
        // Among equal limits take the outermost: the others inherit its limit, and its usage counts.
        levels.rev().min_by_key(|(limit, _)| *limit).map(|(_, cgroup)| cgroup)
    }

    /// The limit in bytes, which may change at any time; 0 is none. `None` if it cannot be read.
    pub fn limit(&self) -> Option<u64> {
        let read = |name: &&str| fs::read_to_string(self.dir.join(name)).ok();
        let own: Vec<String> = self.names.limits.iter().filter_map(read).collect();
        if own.is_empty() {
            return None;
        }
        let stat = if self.names == &V1 { read(&"memory.stat") } else { None };
        let inherited = stat.iter().flat_map(|stat| stat.lines());
        let inherited = inherited.filter_map(|line| line.strip_prefix(INHERITED));
        let limits = own.iter().map(String::as_str).chain(inherited).filter_map(number);
        Some(limits.filter(|limit| *limit < NO_LIMIT).min().unwrap_or(0))
    }

    /// Bytes in use that the kernel cannot reclaim. `None` if the files do not show the page cache.
    pub fn used(&self) -> Option<u64> {
        let read = |name: &str| fs::read_to_string(self.dir.join(name)).ok();
        let usage = number(&read(self.names.usage)?)?;
        let stat = read("memory.stat")?;
        let free = stat.lines().filter_map(|line| {
            let (name, bytes) = line.split_once(' ')?;
            self.names.free.contains(&name).then(|| number(bytes))?
        });
        free.reduce(u64::saturating_add).map(|free| usage.saturating_sub(free))
    }
}

/// Returns the directories of the cgroups in `listed` that may limit memory, from the process's own up to the root,
/// and whether each is of version 2. In a container the path may be the host's, of which only the root is visible.
fn directories(root: &Path, listed: &str) -> Vec<(bool, PathBuf)> {
    let mut all = Vec::new();
    // A line is `number:controllers:path`; version 2 has the number 0 and no controllers.
    for line in listed.lines() {
        let (is_v2, top, path) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            ["0", "", path] => (true, root.to_owned(), path),
            [_, controllers, path] if controllers.split(',').any(|c| c == "memory") => {
                (false, root.join("memory"), path)
            }
            _ => continue,
        };
        let levels = Path::new(path.trim_start_matches('/')).ancestors();
        all.extend(levels.map(|level| (is_v2, top.join(level))));
    }
    all
}

/// Parses a number from a cgroup file. Returns `None` for `max`.
fn number(text: &str) -> Option<u64> {
    text.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A tree of files as the kernel shows them.
    fn tree(files: &[(&str, &str)]) -> tempfile::TempDir {
        let root = tempfile::tempdir().expect("a directory");
        for (path, text) in files {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().expect("a directory")).expect("made");
            fs::write(path, text).expect("written");
        }
        root
    }

    #[test]
    fn the_lowest_limit_on_the_way_up_counts() {
        let root = tree(&[
            ("a/memory.max", "1000\n"),
            ("a/memory.current", "900\n"),
            (
                "a/memory.stat",
                "anon 300\nactive_file 100\ninactive_file 200\nslab_reclaimable 50\n",
            ),
            ("a/b/memory.max", "max\n"),
            ("a/b/c/memory.max", "2000\n"),
        ]);
        let found = Cgroup::find(root.path(), "0::/a/b/c\n").expect("a limit");
        assert_eq!((found.limit(), found.used()), (Some(1000), Some(550)));
        assert_eq!(Cgroup::find(root.path(), "0::/elsewhere\n"), None);
    }

    #[test]
    fn a_threshold_for_throttling_and_an_inherited_limit_count() {
        let root = tree(&[
            ("a/memory.max", "max\n"),
            ("a/memory.high", "700\n"),
            ("memory/memory.limit_in_bytes", "9223372036854771712\n"),
            ("memory/memory.stat", "cache 1\nhierarchical_memory_limit 800\n"),
        ]);
        let limit = |listed| Cgroup::find(root.path(), listed).and_then(|found| found.limit());
        assert_eq!((limit("0::/a\n"), limit("4:memory:/pod/1\n")), (Some(700), Some(800)));
    }

    #[test]
    fn version_1_and_containers_are_understood() {
        let none = "9223372036854771712\n";
        let root = tree(&[
            ("memory/memory.limit_in_bytes", "5000\n"),
            ("memory/memory.usage_in_bytes", "4000\n"),
            ("memory/memory.stat", "cache 1\ntotal_active_file 500\ntotal_inactive_file 500\n"),
            ("memory/free/memory.limit_in_bytes", none),
        ]);
        let listed = "5:cpu,cpuacct:/x\n4:memory:/docker/0123\n0::/\n";
        let found = Cgroup::find(root.path(), listed).expect("a limit");
        assert_eq!((found.limit(), found.used()), (Some(5000), Some(3000)));
        fs::write(root.path().join("memory/memory.stat"), "cache 1\n").expect("written");
        assert_eq!(found.used(), None, "the page cache would count as used");
        fs::write(root.path().join("memory/memory.limit_in_bytes"), none).expect("written");
        assert_eq!(Cgroup::find(root.path(), "4:memory:/free\n"), None);
        assert_eq!(found.limit(), Some(0));
    }
}
