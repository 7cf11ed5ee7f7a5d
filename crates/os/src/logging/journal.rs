//! Logging to the systemd journal (`--log-outputs=systemd/journal`). Each line is sent with its
//! priority, so that `journalctl -p` can filter by level.

use std::env;
use std::io;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};

use super::Level;

const SOCKET: &str = "/run/systemd/journal/socket";

/// A datagram socket that sends entries to journald.
pub(super) struct Journal {
    socket: UnixDatagram,
    path: PathBuf,
    /// The program's name, sent as `SYSLOG_IDENTIFIER` so that `journalctl -t` can filter by it.
    program: String,
}

impl Journal {
    /// Opens this machine's journal. Fails if journald is not running.
    pub(super) fn open() -> io::Result<Journal> {
        Journal::at(Path::new(SOCKET))
    }

    fn at(path: &Path) -> io::Result<Journal> {
        UnixDatagram::unbound()?.connect(path)?;
        let program = env::args_os().next().map(PathBuf::from).unwrap_or_default();
        let program = program.file_name().unwrap_or_default().to_string_lossy().into_owned();
        Ok(Journal { socket: UnixDatagram::unbound()?, path: path.into(), program })
    }

    /// Sends a log line to the journal. Fails if the line does not fit into one datagram.
    pub(super) fn write(&self, level: Level, line: &[u8]) -> io::Result<()> {
        self.socket.send_to(&self.entry(level, line), &self.path).map(|_| ())
    }

    fn entry(&self, level: Level, line: &[u8]) -> Vec<u8> {
        let priority = match level {
            Level::Debug => 7,
            Level::Info => 6,
            Level::Warn => 4,
            Level::Error => 3,
            Level::Panic | Level::Fatal => 2,
        };
        let text = line.trim_suffix(b"\n");
        let program = &self.program;
        let head = format!("PRIORITY={priority}\nSYSLOG_IDENTIFIER={program}\nMESSAGE\n");
        // The length-prefixed form of a journal field allows line breaks in the message.
        let length = (text.len() as u64).to_le_bytes();
        [head.as_bytes(), &length, text, b"\n"].concat()
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_line_arrives_with_its_priority() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("journal");
        assert!(Journal::at(&path).is_err(), "there is no journal");
        let journald = UnixDatagram::bind(&path).expect("bound");
        let journal = Journal::at(&path).expect("there is one");
        journal.write(Level::Warn, b"two\nlines\n").expect("sent");
        let mut entry = [0; 1024];
        let length = journald.recv(&mut entry).expect("received");
        let program = &journal.program;
        let head = format!("PRIORITY=4\nSYSLOG_IDENTIFIER={program}\nMESSAGE\n\x09");
        assert!(entry[..length].starts_with(head.as_bytes()), "{:?}", &entry[..length]);
        assert!(entry[..length].ends_with(b"\0two\nlines\n"), "{:?}", &entry[..length]);
        fs::remove_file(&path).expect("removed");
        assert!(journal.write(Level::Info, b"late\n").is_err());
    }
}
