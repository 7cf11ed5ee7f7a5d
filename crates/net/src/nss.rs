//! The last resort for a host name: the C library's plugins (NSS), such as mDNS and LDAP. Not here: `/etc/hosts` and DNS,
//! which are asked first.

use std::net::{SocketAddr, ToSocketAddrs as _};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::{Semaphore, oneshot};

/// How long a caller waits for the plugins.
const TIMEOUT: Duration = Duration::from_secs(5);

static IS_DISABLED: AtomicBool = AtomicBool::new(false);
/// Bounds the threads that wait in the C library. Further lookups wait for one of them.
static THREADS: Semaphore = Semaphore::const_new(8);

/// Keeps this process from asking the C library for names. A static program must call it: the library would load the
/// plugins of another version of itself, which can crash the process.
pub fn disable_nss() {
    IS_DISABLED.store(true, Ordering::Relaxed);
}

/// The addresses that the plugins know, if the system has any.
pub(crate) async fn addresses(host: &str, port: u16) -> Option<Vec<SocketAddr>> {
    // The C library would take a name of digits for an IPv4 address.
    if IS_DISABLED.load(Ordering::Relaxed) || !host.contains(char::is_alphabetic) {
        return None;
    }
    let config = std::fs::read_to_string("/etc/nsswitch.conf").unwrap_or_default();
    if cfg!(target_os = "linux") && !has_plugins(&config) {
        return None;
    }
    tokio::time::timeout(TIMEOUT, ask(host.to_owned(), port)).await.ok()?
}

async fn ask(host: String, port: u16) -> Option<Vec<SocketAddr>> {
    let permit = THREADS.acquire().await.ok()?;
    let (sender, receiver) = oneshot::channel();
    // Not one of the runtime's blocking threads: the call cannot be canceled, and the runtime's end would wait for it.
    let thread = std::thread::Builder::new().name("nss".to_owned()).spawn(move || {
        let _permit = permit;
        let _ = sender.send((host, port).to_socket_addrs().map(Vec::from_iter));
    });
    thread.ok()?;
    receiver.await.ok()?.ok().filter(|found| !found.is_empty())
}

/// Whether `nsswitch.conf` names a source of hosts other than the file and DNS.
fn has_plugins(config: &str) -> bool {
    let lines =
        config.lines().filter_map(|line| line.split('#').next()?.trim().strip_prefix("hosts:"));
    let mut words = lines.flat_map(str::split_whitespace);
    words.any(|word| !matches!(word, "files" | "dns") && !word.contains(['[', '=', ']']))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_c_library_is_asked_only_where_it_has_plugins() {
        assert!(has_plugins("passwd: files\nhosts: files mdns4_minimal [NOTFOUND=return] dns\n"));
        assert!(!has_plugins("passwd: ldap\nhosts:\tfiles [NOTFOUND=continue] dns # ldap\n"));
        let found = ask("127.0.0.1".to_owned(), 1).await;
        assert_eq!(found, Some(vec![SocketAddr::from(([127, 0, 0, 1], 1))]));
    }
}
