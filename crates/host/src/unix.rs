//! A Unix socket to listen on, whose file goes with it. Not here: accepting.

use std::fs;
use std::io;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

/// A socket that is bound and does not block.
pub struct UnixSocket {
    listener: UnixListener,
    path: PathBuf,
}

impl UnixSocket {
    /// Binds the socket. A stale socket file is removed, but not one that a process listens on.
    ///
    /// # Errors
    /// The system's.
    pub fn bind(path: &Path) -> io::Result<Self> {
        if UnixStream::connect(path).is_err() && path.exists() {
            fs::remove_file(path)?;
        }
        let listener = UnixListener::bind(path)?;
        listener.set_nonblocking(true)?;
        Ok(Self { listener, path: path.into() })
    }

    /// A second handle of the socket, for accepting.
    ///
    /// # Errors
    /// The system's.
    pub fn listener(&self) -> io::Result<UnixListener> {
        self.listener.try_clone()
    }

    /// Where it is.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for UnixSocket {
    fn drop(&mut self) {
        // It may have been removed already.
        let _ = fs::remove_file(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_left_is_replaced_and_what_lives_is_not() {
        let temp = tempfile::tempdir().expect("a directory");
        let dir = temp.path();
        let path = dir.join("socket");
        // Dropped alone, a listener leaves its file.
        drop(UnixListener::bind(&path).expect("a socket"));
        let socket = UnixSocket::bind(&path).expect("what was left is replaced");
        let Err(error) = UnixSocket::bind(&path) else { panic!("taken from the living") };
        assert_eq!(error.kind(), io::ErrorKind::AddrInUse);
        UnixStream::connect(&path).expect("still there");
        drop(socket);
        assert!(!path.exists());
        fs::remove_dir(dir).expect("nothing else is left");
    }
}
