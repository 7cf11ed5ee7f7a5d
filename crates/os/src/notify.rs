//! Notifies the service manager with `READY=1` and `STOPPING=1` over systemd's socket. Without
//! `NOTIFY_SOCKET` it does nothing.

use std::ffi::OsStr;
use std::io;
use std::os::unix::net::{SocketAddr, UnixDatagram};

/// Reports that the server takes requests. True if the notification was sent.
pub fn ready() -> bool {
    tell(std::env::var_os("NOTIFY_SOCKET").as_deref(), b"READY=1").unwrap_or(false)
}

/// Reports that the server is stopping. True if the notification was sent.
pub fn stopping() -> bool {
    tell(std::env::var_os("NOTIFY_SOCKET").as_deref(), b"STOPPING=1").unwrap_or(false)
}

fn tell(socket: Option<&OsStr>, message: &[u8]) -> io::Result<bool> {
    let Some(path) = socket.filter(|path| !path.is_empty()) else { return Ok(false) };
    let sender = UnixDatagram::unbound()?;
    sender.send_to_addr(message, &address(path)?)?;
    Ok(true)
}

/// Parses `NOTIFY_SOCKET`: a path, or `@` followed by the name of an abstract socket.
fn address(path: &OsStr) -> io::Result<SocketAddr> {
    #[cfg(target_os = "linux")]
    if let Some(name) = path.as_encoded_bytes().strip_prefix(b"@") {
        use std::os::linux::net::SocketAddrExt;
        return SocketAddr::from_abstract_name(name);
    }
    SocketAddr::from_pathname(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_service_manager_is_told_where_there_is_one() {
        assert!(!tell(None, b"READY=1").expect("nobody to tell"));
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("notify");
        let manager = UnixDatagram::bind(&path).expect("bound");
        assert!(tell(Some(path.as_os_str()), b"READY=1").expect("told"));
        let mut message = [0; 32];
        let n = manager.recv(&mut message).expect("received");
        assert_eq!(&message[..n], b"READY=1");
        std::fs::remove_file(&path).expect("removed");
        tell(Some(path.as_os_str()), b"READY=1").expect_err("nobody listens");
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn names_outside_of_the_file_system_are_understood() {
        use std::os::linux::net::SocketAddrExt;
        let address = address(OsStr::new("@etch/notify")).expect("an address");
        assert_eq!(address.as_abstract_name(), Some(&b"etch/notify"[..]));
    }
}
