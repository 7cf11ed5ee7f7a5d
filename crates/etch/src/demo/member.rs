//! One member of the demo: its process, its files and its state.

use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, Write as _};
use std::net::{Ipv4Addr, TcpStream};
use std::os::unix::fs::FileExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{self, Child, Command, Stdio};
use std::time::Duration;
use std::{env, thread};

use anyhow::{Result, anyhow, bail};
use etch_cluster::{STATUS_PATH, Status};

/// The environment variable that marks the demo's child processes.
const IS_CHILD: &str = "ETCH_DEMO_CHILD";
/// The stored value that the demo's `damage` command corrupts in a member's database file.
pub const BALANCE: &str = "balance=1000000";
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// In a child process of the demo, exits when stdin closes, so that no child outlives a demo that
/// was killed.
pub fn end_with_parent() {
    if env::var_os(IS_CHILD).is_some() {
        thread::spawn(|| {
            let _ = io::copy(&mut io::stdin(), &mut io::sink());
            process::exit(1);
        });
    }
}

/// A child process, which is killed on drop.
pub struct Process(pub Child);

impl Process {
    /// Spawns the current executable with a cleared environment, since the user's variables may
    /// point to a real cluster, data directory or archive.
    pub fn spawn(args: &[String], output: File) -> Result<Self> {
        let mut command = Command::new(env::current_exe()?);
        command.arg0("etch").args(args).env_clear().env(IS_CHILD, "1");
        // A separate process group keeps Ctrl-C from reaching the child.
        command.process_group(0).stdin(Stdio::piped()).stdout(output.try_clone()?).stderr(output);
        Ok(Self(command.spawn()?))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A member, running or not.
pub struct Member {
    pub name: String,
    pub client_port: u16,
    pub peer_port: u16,
    pub console_port: u16,
    data: PathBuf,
    process: Option<Process>,
    /// The state that was last reported.
    state: String,
}

/// The URL of a port of the demo.
pub fn url(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}

impl Member {
    /// Creates member `number` (1 to 3), with three of the nine ports that follow `base`.
    pub fn new(number: u16, base: u16, dir: &Path) -> Self {
        let name = format!("m{number}");
        let port = base + number;
        Self {
            data: dir.join(&name),
            name,
            client_port: port,
            peer_port: port + 3,
            console_port: port + 6,
            process: None,
            state: String::new(),
        }
    }

    /// Starts the member's process with its own flags and the `shared` flags.
    pub fn start(&mut self, shared: &[String]) -> Result<()> {
        if self.is_running() {
            bail!("{} is already running.", self.name);
        }
        let own = [
            format!("--name={}", self.name),
            format!("--data-dir={}", self.data.display()),
            format!("--listen-client-urls={}", url(self.client_port)),
            format!("--listen-console-urls={}", url(self.console_port)),
        ];
        let log =
            File::options().create(true).append(true).open(self.data.with_extension("log"))?;
        self.process = Some(Process::spawn(&[&own, shared].concat(), log)?);
        Ok(())
    }

    pub fn is_running(&self) -> bool {
        self.process.is_some()
    }

    /// Kills the member's process.
    pub fn stop(&mut self) {
        self.process = None;
        self.state.clear();
    }

    /// Kills the member's process and deletes its data directory.
    pub fn wipe(&mut self) -> Result<()> {
        self.stop();
        if self.data.try_exists()? {
            fs::remove_dir_all(&self.data)?;
        }
        Ok(())
    }

    /// Corrupts one byte of [`BALANCE`] in the database file.
    pub fn damage(&self) -> Result<()> {
        let path = self.data.join("member/snap/db");
        match File::options().read(true).write(true).open(path) {
            Ok(file) if corrupt_copies(&file)? => {
                // A commit of the demo's last writes may have moved the value meanwhile.
                while corrupt_copies(&file)? {}
                Ok(())
            }
            Err(why) if why.kind() != io::ErrorKind::NotFound => Err(why.into()),
            _ => {
                let name = &self.name;
                bail!("{name} has not written {BALANCE} to its database file yet; try later")
            }
        }
    }

    /// Returns an error with the last log line if the process has exited unexpectedly. Each exit is
    /// reported once.
    pub fn check_alive(&mut self) -> Result<()> {
        let Some(Process(child)) = &mut self.process else { return Ok(()) };
        let Some(status) = child.try_wait()? else { return Ok(()) };
        self.stop();
        let log = fs::read_to_string(self.data.with_extension("log"))?;
        let last = log.lines().last().unwrap_or_default();
        Err(anyhow!("{} has exited ({status}). The last line of its log is: {last}", self.name))
    }

    /// Returns a status line if the member responds and its state has changed since the last call.
    pub fn news(&mut self) -> Option<String> {
        self.process.as_ref()?;
        let status = self.status().ok()?;
        let role = match &status.member {
            Some(us) if us.leader == us.id => format!("leader, ID {:x}", us.id),
            Some(us) => format!("{}, ID {:x}", status.state.name(), us.id),
            None => status.state.name().to_owned(),
        };
        let damage = status.member.and_then(|us| us.integrity?.damage);
        let reason = status.reason.or(damage).map(|why| format!(" ({why})")).unwrap_or_default();
        let state = format!("{}: {role}{reason}", self.name);
        (std::mem::replace(&mut self.state, state.clone()) != state).then_some(state)
    }

    fn status(&self) -> Result<Status> {
        let address = (Ipv4Addr::LOCALHOST, self.peer_port).into();
        let mut socket = TcpStream::connect_timeout(&address, STATUS_TIMEOUT)?;
        socket.set_read_timeout(Some(STATUS_TIMEOUT))?;
        socket.write_all(format!("GET {STATUS_PATH} HTTP/1.0\r\n\r\n").as_bytes())?;
        let mut response = String::new();
        socket.read_to_string(&mut response)?;
        Ok(serde_json::from_str(
            response.split_once("\r\n\r\n").ok_or_else(|| anyhow!("no body"))?.1,
        )?)
    }
}

/// Corrupts every copy of [`BALANCE`] in a database file, since free pages may hold stale copies.
/// Returns whether the file had an intact copy.
fn corrupt_copies(mut file: &File) -> io::Result<bool> {
    let mut bytes = Vec::new();
    file.rewind()?;
    file.read_to_end(&mut bytes)?;
    let mut has_copy = false;
    for at in (0..bytes.len()).filter(|&at| bytes[at..].starts_with(BALANCE.as_bytes())) {
        has_copy = true;
        // The member may have reused the page since the file was read.
        let mut current = [0; BALANCE.len()];
        file.read_exact_at(&mut current, at as u64)?;
        if current == BALANCE.as_bytes() {
            file.write_all_at(b"9", (at + "balance=".len()) as u64)?;
        }
    }
    file.sync_all()?;
    Ok(has_copy)
}
