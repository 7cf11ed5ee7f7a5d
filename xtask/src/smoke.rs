//! `cargo xtask smoke`: a short run of three members, for platforms on which the other tests do not
//! run. It needs nothing but the program.

use std::fs::{self, File};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command};

use anyhow::anyhow;

use crate::dist::command_output;

/// A process that is killed on drop.
struct Member(Child);

impl Drop for Member {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Creates a cluster, writes a key, kills all members and wipes one member's data. The wiped member must
/// repair itself, and then have the key.
pub fn cluster(etch: &Path) -> anyhow::Result<()> {
    println!("xtask: a cluster of three with {}", etch.display());
    let dir = tempfile::tempdir()?;
    steps(etch, dir.path()).map_err(|why| {
        let log = |n| fs::read_to_string(dir.path().join(format!("m{n}.log"))).unwrap_or_default();
        anyhow!("{}{why}", (0..3).map(log).collect::<String>())
    })
}

fn steps(etch: &Path, dir: &Path) -> anyhow::Result<()> {
    let urls = free_urls(6)?;
    let (clients, peers) = urls.split_at(3);
    let list: Vec<String> =
        peers.iter().enumerate().map(|(n, url)| format!("m{n}={url}")).collect();
    let start = |n: usize| {
        let log = File::options().create(true).append(true).open(dir.join(format!("m{n}.log")))?;
        Command::new(etch)
            .args(["--auto-join", "--initial-cluster", &list.join(","), "--name", &format!("m{n}")])
            .args(["--listen-client-urls", &clients[n]])
            .current_dir(dir)
            .stderr(log)
            .spawn()
            .map(Member)
    };
    let start_all = || (0..3).map(start).collect::<Result<Vec<_>, _>>();
    let ctl = |n: usize, words: &[&str]| {
        let flags = ["ctl", "--command-timeout=60s", "--endpoints", &clients[n]];
        command_output(Command::new(etch).args(flags).args(words))
    };

    let members = start_all()?;
    ctl(0, &["cluster", "init", "--wait-timeout=3m", "--peer-url", &peers[0]])?;
    ctl(1, &["put", "greeting", "hello"])?;
    drop(members);
    fs::remove_dir_all(dir.join("m2.etcd"))?;
    let _members = start_all()?;
    ctl(2, &["endpoint", "health", "--wait", "--wait-timeout=3m"])?;
    match ctl(2, &["get", "greeting", "--print-value-only"])?.trim() {
        "hello" => Ok(()),
        other => Err(anyhow!("the repaired member has {other:?}, not \"hello\"")),
    }
}

fn free_urls(count: usize) -> std::io::Result<Vec<String>> {
    let held: Vec<_> =
        (0..count).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<Result<_, _>>()?;
    held.iter().map(|listener| Ok(format!("http://{}", listener.local_addr()?))).collect()
}
