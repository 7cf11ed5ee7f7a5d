//! `etch demo`: three members in a temporary directory, and commands that break them. The members
//! repair themselves like any member with `--auto-join`.

mod member;

use std::fs::{self, File, Permissions};
use std::io::{self, IsTerminal as _};
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::fs::PermissionsExt as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, SyncSender};
use std::thread;
use std::time::Duration;

use etch_cli::{Args, Command, Program};
use signal_hook::consts::signal::{SIGHUP, SIGINT, SIGQUIT, SIGTERM};
use tempfile::TempDir;

pub use self::member::end_with_parent;
use self::member::{BALANCE, Member, Process, url};
use crate::tool::{Result, failure, say};

const ABOUT: &str = "Runs three members on 127.0.0.1, without TLS or users, in a temporary directory that Ctrl-C deletes.";

const COMMANDS: &str = "Type a command, for m1, m2 or m3:
  stop m2      kill the member
  start m2     start it again
  wipe m2      kill it, delete its data, and start it again
  damage m2    change a value in its database file
  status       show all members
  quit         or Ctrl-C: stop all members, and delete their data";

const KEYS: [(&str, &str); 5] = [
    ("/shop/accounts/7", BALANCE),
    ("/shop/config", r#"{"currency":"EUR","replicas":2}"#),
    ("/shop/config", r#"{"currency":"EUR","replicas":3}"#),
    ("/shop/services/web-1", "10.0.0.21:8080"),
    ("/shop/services/web-2", "10.0.0.22:8080"),
];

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
            found.ok_or("127.0.0.1 has no free ports from 24790 to 25789")?;
        let mode = Permissions::from_mode(0o700);
        let dir = tempfile::Builder::new().prefix("etch-demo-").permissions(mode).tempdir()?;
        fs::create_dir(dir.path().join("archive"))?;
        let members = (1..=3).map(|number| Member::new(number, base, dir.path())).collect();
        Ok(Self { members, dir, _reservation })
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
        flags
    }

    fn start(&mut self) -> Result<()> {
        say(&format!("Starting three members in {} ...", self.dir.path().display()))?;
        let flags = self.server_flags();
        self.members.iter_mut().try_for_each(|member| member.start(&flags))?;
        self.cluster("init")?;
        let endpoints = self.list(|m| format!("127.0.0.1:{}", m.client_port));
        for (key, value) in KEYS {
            self.ctl(&["put", key, value, "--endpoints", &endpoints, "--command-timeout=30s"])?;
        }
        let consoles = self.list(|m| url(m.console_port)).replace(',', "  ");
        say(&format!(
            "\nConsoles  {consoles}\n\
             Keys      etch ctl --endpoints {endpoints} get --prefix /\n\
             Backup    etch archive list {}\n\n{COMMANDS}\n",
            self.archive_flags().join(" ")
        ))
    }

    fn cluster(&mut self, command: &str) -> Result<String> {
        self.ctl(&["cluster", command, "--peer-url", &self.list(|m| url(m.peer_port))])
    }

    /// Runs `etch ctl` and returns its output, as an error if the command fails.
    fn ctl(&mut self, words: &[&str]) -> Result<String> {
        let args: Vec<_> = ["ctl"].iter().chain(words).map(|word| (*word).to_owned()).collect();
        let path = self.dir.path().join("ctl.log");
        let mut process = Process::spawn(&args, File::create(&path)?)?;
        while !is_ending() {
            if let Some(status) = process.0.try_wait()? {
                let output = fs::read_to_string(path)?.trim_end().to_owned();
                return if status.success() { Ok(output) } else { Err(output.into()) };
            }
            self.members.iter_mut().try_for_each(Member::check_alive)?;
            thread::sleep(POLL_INTERVAL);
        }
        Err("interrupted".into())
    }

    fn interact(&mut self) -> Result<()> {
        let (sender, lines) = mpsc::sync_channel(1);
        // Keep one sender alive, so that `recv_timeout` below still blocks after stdin has closed.
        let of_reader = sender.clone();
        thread::spawn(move || read_lines(&of_reader));
        while !is_ending() {
            for member in &mut self.members {
                let ended = member.check_alive().err().map(|why| why.to_string());
                if let Some(line) = ended.or_else(|| member.news()) {
                    say(&format!("  {line}"))?;
                }
            }
            let line = lines.recv_timeout(POLL_INTERVAL).unwrap_or_default();
            let answer = match line.split_whitespace().collect::<Vec<_>>()[..] {
                [] => continue,
                ["quit" | "exit"] => break,
                ["status"] => self.cluster("status"),
                [verb, name] => self.change(verb, name),
                _ => Ok(COMMANDS.into()),
            };
            say(&answer.unwrap_or_else(|why| why.to_string()))?;
        }
        Ok(())
    }

    fn change(&mut self, verb: &str, name: &str) -> Result<String> {
        let flags = self.server_flags();
        let member = self.members.iter_mut().find(|member| member.name == name).ok_or(COMMANDS)?;
        match verb {
            "stop" => {
                member.stop();
                Ok(format!("{name} is stopped."))
            }
            "start" => member.start(&flags).map(|()| format!("Started {name}.")),
            "wipe" => {
                member.wipe()?;
                member.start(&flags)?;
                Ok(format!("Deleted the data of {name}, and started it again."))
            }
            "damage" => {
                member.damage()?;
                Ok(format!("Changed {BALANCE} to 9000000 in the database file of {name}."))
            }
            _ => Ok(COMMANDS.into()),
        }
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
