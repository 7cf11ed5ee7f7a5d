//! A listening Unix socket that removes its socket file when dropped.

use std::fs;
use std::io;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

/// A bound, non-blocking Unix socket listener.
pub struct UnixSocket {
    listener: UnixListener,
    path: PathBuf,
}

impl UnixSocket {
    /// Binds the socket. A stale socket file is removed, but not one that a process listens on.
    ///
    /// # Errors
    /// Fails if a stale file cannot be removed, or if the socket cannot be bound.
    pub fn bind(path: &Path) -> io::Result<Self> {
        if UnixStream::connect(path).is_err() && path.try_exists()? {
            fs::remove_file(path)?;
        }
        let listener = UnixListener::bind(path)?;
        listener.set_nonblocking(true)?;
        Ok(Self { listener, path: path.into() })
    }

    /// Returns a duplicate handle of the listener, for accepting connections.
    ///
    /// # Errors
    /// Fails if the file descriptor cannot be duplicated.
    pub fn listener(&self) -> io::Result<UnixListener> {
        self.listener.try_clone()
    }

    /// Returns the path of the socket file.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for UnixSocket {
    fn drop(&mut self) {
        // The socket file may have been removed already.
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
        // Dropping a plain `UnixListener` leaves a stale socket file.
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
