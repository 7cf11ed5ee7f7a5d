//! Host name lookups through the C library's plugins (NSS), such as mDNS and LDAP. On Linux this is
//! the last resort, after `/etc/hosts` and DNS.

use std::net::{SocketAddr, ToSocketAddrs as _};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::{Semaphore, oneshot};

/// The timeout of a host name lookup through the C library.
const TIMEOUT: Duration = Duration::from_secs(5);

static IS_DISABLED: AtomicBool = AtomicBool::new(false);
/// Limits the number of threads that are blocked in the C library's resolver. Further lookups wait
/// for a permit.
static THREADS: Semaphore = Semaphore::const_new(8);

/// Disables host name lookups through the C library for this process. A statically linked program
/// must call this: its C library would load NSS plugins that were built for another version, which
/// can crash the process.
pub fn disable_nss() {
    IS_DISABLED.store(true, Ordering::Relaxed);
}

/// Resolves `host` through the C library. Returns `None` if the lookup fails, NSS is disabled, or a
/// Linux system has no NSS plugins configured.
pub(crate) async fn addresses(host: &str, port: u16) -> Option<Vec<SocketAddr>> {
    // The C library would parse an all-numeric host name as an IPv4 address.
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
    // Use a dedicated thread instead of `spawn_blocking`: the lookup cannot be canceled, and the
    // runtime's shutdown would wait for it.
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
