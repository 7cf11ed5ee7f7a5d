//! `etch demo`: three members in a temporary directory, and commands that break them. The members
//! repair themselves like any member with `--auto-join`.

mod clients;
mod commands;
mod member;
mod writer;

use std::fs::{self, File, Permissions};
use std::io::{self, IsTerminal as _};
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, SyncSender};
use std::thread;
use std::time::Duration;

use anyhow::{Result, anyhow};
use etch_cli::{Args, Command, Program};
use signal_hook::consts::signal::{SIGHUP, SIGINT, SIGQUIT, SIGTERM};
use tempfile::TempDir;

use self::clients::Clients;
use self::commands::hint;
pub use self::member::end_with_parent;
use self::member::{BALANCE, Member, Process, url};
use self::writer::Writer;
use crate::tool::{failure, say};

const ABOUT: &str = "Runs a cluster of three members on 127.0.0.1, without TLS or authentication. The data is in a temporary directory, which is deleted when you quit.";

const COMMANDS: &str = "Type one of these commands. Instead of m2, you can name m1 or m3.
  stop m2      Kill the member.
  start m2     Start the member again.
  wipe m2      Kill the member, delete its data, and start it again.
  damage m2    Change a value in the member's database file.
  status       Show the state of all members.
  edit         Turn on authentication, so that you can edit keys in the consoles.
  recover      Recover the cluster from one member, after you have lost the other two.
  restore      Delete the data of all members, and restore the cluster from its backup.
  quit         Stop all members and delete their data. Ctrl-C does the same.";

const KEYS: [(&str, &str); 5] = [
    ("shop/accounts/7", BALANCE),
    ("shop/config", r#"{"currency":"EUR","replicas":2}"#),
    ("shop/config", r#"{"currency":"EUR","replicas":3}"#),
    ("shop/services/web-1", "10.0.0.21:8080"),
    ("shop/services/web-2", "10.0.0.22:8080"),
];

/// Root's password after the command `edit`.
const PASSWORD: &str = "demo";

const POLL_INTERVAL: Duration = Duration::from_millis(100);

static IS_ENDING: AtomicBool = AtomicBool::new(false);

/// Builds the `etch demo` command.
pub fn program() -> Program {
    let root = Command::new("demo", ABOUT, |_| run().map_err(failure));
    Program::new("etch demo", root.args(Args::None))
}

fn is_ending() -> bool {
    IS_ENDING.load(Ordering::SeqCst)
}

fn run() -> Result<()> {
    for signal in [SIGHUP, SIGINT, SIGQUIT, SIGTERM] {
        signal_hook::flag::register(signal, &IS_ENDING)?;
    }
    etch_cli::signals::answered();
    let mut demo = Demo::new()?;
    let result = demo.start().and_then(|()| demo.interact());
    drop(demo.members);
    demo.dir.close()?;
    if !is_ending() {
        result?;
    }
    say("Stopped the members, and deleted their data.")
}

struct Demo {
    /// Declared before `dir`, so that the members are killed before their directory is removed.
    members: Vec<Member>,
    dir: TempDir,
    /// The file with root's password, once the command `edit` has written it.
    password_file: Option<PathBuf>,
    /// Keeps a second demo off our ports, also while members are stopped.
    _reservation: TcpListener,
}

impl Demo {
    fn new() -> Result<Self> {
        // Avoid etcd's default ports, so that no application mistakes the demo for its cluster, and
        // stay below the ephemeral port range.
        let bind = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).ok();
        let reserve = |base: u16| {
            let reservation = bind(base)?;
            (1..10).all(|n| bind(base + n).is_some()).then_some((base, reservation))
        };
        let found = (24790..25790).step_by(10).find_map(reserve);
        let (base, _reservation) =
            found.ok_or_else(|| anyhow!("127.0.0.1 has no free ports from 24790 to 25789"))?;
        let mode = Permissions::from_mode(0o700);
        let dir = tempfile::Builder::new().prefix("etch-demo-").permissions(mode).tempdir()?;
        anyhow::ensure!(dir.path().to_str().is_some(), "TMPDIR is not valid UTF-8");
        fs::create_dir(dir.path().join("archive"))?;
        let members = (1..=3).map(|number| Member::new(number, base, dir.path())).collect();
        Ok(Self { members, dir, password_file: None, _reservation })
    }

    fn list(&self, item: impl Fn(&Member) -> String) -> String {
        self.members.iter().map(item).collect::<Vec<_>>().join(",")
    }

    fn archive_flags(&self) -> [String; 2] {
        let dir = self.dir.path().to_string_lossy().replace('%', "%25").replace(' ', "%20");
        [format!("--archive-url=file://{dir}/archive"), "--archive-unencrypted".into()]
    }

    fn server_flags(&self) -> Vec<String> {
        let list = self.list(|m| format!("{}={}", m.name, url(m.peer_port)));
        let mut flags = vec!["--auto-join".into(), format!("--initial-cluster={list}")];
        // With the default scrub interval, finding damage that no client reads takes up to a day.
        flags.push("--scrub-interval=2s".into());
        flags.extend(self.archive_flags());
        if let Some(path) = &self.password_file {
            flags.push(format!("--auto-join-password-file={}", path.display()));
        }
        flags
    }

    fn start(&mut self) -> Result<()> {
        say(&format!("Starting three members in {} ...", self.dir.path().display()))?;
        let flags = self.server_flags();
        self.members.iter_mut().try_for_each(|member| member.start(&flags))?;
        self.cluster(&["init"])?;
        self.put_keys()?;
        let endpoints = self.endpoints();
        let consoles = self.list(|m| url(m.console_port)).replace(',', "  ");
        say(&format!(
            "\nConsoles  {consoles}\n\
             Keys      etch ctl --endpoints {endpoints} get --prefix shop/\n\
             Backup    etch archive list {}\n\n{COMMANDS}\n",
            self.archive_flags().join(" ")
        ))
    }

    fn endpoints(&self) -> String {
        self.list(|m| format!("127.0.0.1:{}", m.client_port))
    }

    fn put_keys(&mut self) -> Result<()> {
        KEYS.iter().try_for_each(|&(key, value)| self.client(&["put", key, value]).map(drop))
    }

    /// Runs a command of `etch ctl` on the client ports.
    fn client(&mut self, words: &[&str]) -> Result<String> {
        let endpoints = self.endpoints();
        // The dial timeout also limits the login, which waits for a leader.
        let flags = ["--endpoints", &endpoints, "--dial-timeout=30s", "--command-timeout=30s"];
        self.ctl(&[words, &flags].concat())
    }

    /// Runs a subcommand of `etch ctl cluster` on the peer ports.
    fn cluster(&mut self, words: &[&str]) -> Result<String> {
        let peer_urls = self.list(|m| url(m.peer_port));
        self.ctl(&[&["cluster"], words, &["--peer-url", &peer_urls]].concat())
    }

    /// Returns the flag with which `etch ctl` logs in, if authentication is on.
    fn user_flag(&self) -> Option<String> {
        self.password_file.is_some().then(|| format!("--user=root:{PASSWORD}"))
    }

    /// Runs `etch ctl` and returns its output, as an error if the command fails.
    fn ctl(&mut self, words: &[&str]) -> Result<String> {
        let mut args: Vec<_> = ["ctl"].iter().chain(words).map(|word| (*word).to_owned()).collect();
        args.extend(self.user_flag());
        let path = self.dir.path().join("ctl.log");
        let mut process = Process::spawn(&args, File::create(&path)?)?;
        while !is_ending() {
            if let Some(status) = process.0.try_wait()? {
                let output = fs::read_to_string(path)?.trim_end().to_owned();
                return if status.success() { Ok(output) } else { Err(anyhow!(output)) };
            }
            self.members.iter_mut().try_for_each(Member::check_alive)?;
            thread::sleep(POLL_INTERVAL);
        }
        Err(anyhow!("interrupted"))
    }

    fn interact(&mut self) -> Result<()> {
        let (sender, lines) = mpsc::sync_channel(1);
        // Keep one sender alive, so that `recv_timeout` below still blocks after stdin has closed.
        let of_reader = sender.clone();
        thread::spawn(move || read_lines(&of_reader));
        let mut last_hint = None;
        let mut writer = Writer::new();
        let mut clients = Clients::new();
        while !is_ending() {
            for member in &mut self.members {
                let ended = member.check_alive().err().map(|why| why.to_string());
                if let Some(line) = ended.or_else(|| member.news()) {
                    say(&format!("  {line}"))?;
                    // Several members report the same trouble, so each hint is shown only once.
                    if let Some(hint) = hint(&line).filter(|hint| last_hint != Some(*hint)) {
                        last_hint = Some(hint);
                        say(hint)?;
                    }
                }
            }
            let line = lines.recv_timeout(POLL_INTERVAL).unwrap_or_default();
            let answer = match line.split_whitespace().collect::<Vec<_>>()[..] {
                [] => {
                    // The demo is still useful if it cannot start its clients.
                    let user_flag = self.user_flag();
                    let _ = clients.poll(&self.members, &self.endpoints(), user_flag.as_deref());
                    let _ = writer.poll(&self.members, user_flag);
                    continue;
                }
                ["quit" | "exit"] => break,
                ["status"] => Ok(self.status()),
                ["edit"] => self.enable_editing(),
                ["recover"] => self.recover(),
                ["restore"] => self.restore(),
                [verb, name] => self.change(verb, name),
                _ => Ok(COMMANDS.into()),
            };
            last_hint = None;
            say(&answer.unwrap_or_else(|why| why.to_string()))?;
        }
        Ok(())
    }
}

/// Forwards the lines of stdin. End of file quits the demo only on a terminal (Ctrl-D), so that the
/// demo can also run with stdin closed.
fn read_lines(lines: &SyncSender<String>) {
    let quit = io::stdin().is_terminal().then(|| "quit".to_owned());
    let read = io::BufRead::split(io::stdin().lock(), b'\n').map_while(io::Result::ok);
    let mut all = read.map(|line| String::from_utf8_lossy(&line).trim_end().to_owned()).chain(quit);
    let _ = all.try_for_each(|line| lines.send(line));
}
