//! The certificates that clients use, for the warning before one of them expires.
//!
//! A certificate is in use while a connection with it is open. A client may also connect only for a
//! moment, so a certificate stays in use for [`REMEMBERED_S`] afterwards, unless a renewed
//! certificate of the same subject has made the latest connection. Times are Unix seconds.

use std::collections::BTreeMap;
use std::sync::Arc;

use etch_tls::ClientCertificate;
use parking_lot::Mutex;

/// The longest time before its expiry at which a certificate is reported.
const WARNING_MAX_S: i64 = 21 * 86_400;
/// How long a certificate counts as in use after its last connection.
const REMEMBERED_S: i64 = 15 * 60;
/// The most certificates without a connection that are remembered.
const REMEMBERED_MAX: usize = 4096;
/// The most subjects that are reported, which bounds the series of the metric.
const REPORTED_MAX: usize = 10;

/// Keeps a certificate in use until it is dropped.
#[derive(Clone, Default)]
pub struct CertificateGuard(Arc<()>);

#[derive(Default)]
struct Entry {
    /// Each open connection has a clone.
    guard: CertificateGuard,
    /// From when the certificate is reported.
    due: i64,
    /// When the certificate was last seen with a connection.
    seen: i64,
    /// The number of the certificate's latest connection.
    connection: u64,
    is_obsolete: bool,
}

#[derive(Default)]
struct Table {
    /// By subject and time of expiry.
    entries: BTreeMap<(String, i64), Entry>,
    connections: u64,
    /// The number of entries after the last pruning.
    kept: usize,
}

/// The client certificates that are in use.
#[derive(Default)]
pub struct ClientCertificates(Mutex<Table>);

impl ClientCertificates {
    /// Records a new connection with `certificate`.
    pub fn connect(&self, certificate: ClientCertificate, now: i64) -> CertificateGuard {
        let ClientCertificate { subject, not_before, not_after } = certificate;
        let table = &mut *self.0.lock();
        if table.entries.len() > table.kept + REMEMBERED_MAX {
            table.prune(now);
        }
        table.connections += 1;
        let entry = table.entries.entry((subject, not_after)).or_default();
        entry.due = not_after - ((not_after - not_before) / 10).min(WARNING_MAX_S);
        entry.seen = now;
        entry.connection = table.connections;
        entry.guard.clone()
    }

    /// Returns the time of expiry and the subject of the certificates in use that are in the last tenth of their
    /// lifetime, or have expired. The earliest come first, and each subject appears once.
    pub fn expiring(&self, now: i64) -> Vec<(i64, String)> {
        let mut table = self.0.lock();
        table.prune(now);
        let due = table.entries.iter().filter(|(_, entry)| entry.due <= now);
        let mut due: Vec<_> = due.map(|((subject, expires), _)| (*expires, subject)).collect();
        due.dedup_by_key(|(_, subject)| *subject);
        due.sort_unstable();
        let reported = due.into_iter().take(REPORTED_MAX);
        reported.map(|(expires, subject)| (expires, subject.clone())).collect()
    }
}

impl Table {
    /// Removes the certificates that are no longer in use.
    fn prune(&mut self, now: i64) {
        let mut remembered = 0;
        // The subject of the previous entry, and the latest connection with a later certificate of that subject.
        let mut later = ("", 0);
        for ((subject, _), entry) in self.entries.iter_mut().rev() {
            let renewed = if later.0 == subject { later.1 } else { 0 };
            later = (subject.as_str(), renewed.max(entry.connection));
            if Arc::strong_count(&entry.guard.0) > 1 {
                entry.seen = now;
            } else if renewed > entry.connection || now - entry.seen > REMEMBERED_S {
                entry.is_obsolete = true;
            } else {
                remembered += 1;
                entry.is_obsolete = remembered > REMEMBERED_MAX;
            }
        }
        self.entries.retain(|_, entry| !entry.is_obsolete);
        self.kept = self.entries.len();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: i64 = 86_400;

    fn certificate(subject: &str, not_before: i64, not_after: i64) -> ClientCertificate {
        ClientCertificate { subject: subject.to_owned(), not_before, not_after }
    }

    #[test]
    fn a_certificate_is_reported_in_its_last_tenth_and_at_most_21_days_ahead() {
        for (lifetime, ahead) in [(DAY, 8640), (90 * DAY, 9 * DAY), (365 * DAY, 21 * DAY)] {
            let all = ClientCertificates::default();
            let _open = all.connect(certificate("CN=a", 0, lifetime), 0);
            assert_eq!(all.expiring(lifetime - ahead - 1), []);
            assert_eq!(all.expiring(lifetime - ahead), [(lifetime, "CN=a".to_owned())]);
            assert_eq!(all.expiring(2 * lifetime).len(), 1, "the connection is still open");
        }
    }

    #[test]
    fn a_short_connection_is_remembered_for_a_while() {
        let all = ClientCertificates::default();
        let now = 99 * DAY;
        drop(all.connect(certificate("CN=a", 0, 100 * DAY), now));
        assert_eq!(all.expiring(now + REMEMBERED_S).len(), 1);
        assert_eq!(all.expiring(now + REMEMBERED_S + 1), []);
    }

    #[test]
    fn a_renewal_ends_the_report_when_the_old_certificate_is_no_longer_used() {
        let all = ClientCertificates::default();
        let now = 99 * DAY;
        let old = || all.connect(certificate("CN=a", 0, 100 * DAY), now);
        let open = old();
        let _renewed = all.connect(certificate("CN=a", now, 200 * DAY), now);
        assert_eq!(all.expiring(now).len(), 1);
        drop(open);
        assert_eq!(all.expiring(now), []);
        // Another client still has the old certificate, and the certificate of another subject renews nothing.
        drop(old());
        let _other = all.connect(certificate("CN=b", now, 200 * DAY), now);
        assert_eq!(all.expiring(now).len(), 1);
    }

    #[test]
    fn the_report_and_the_memory_are_bounded() {
        let all = ClientCertificates::default();
        let now = 99 * DAY;
        let _first =
            [1, 2].map(|second| all.connect(certificate("CN=first", 0, now + second), now));
        for n in 0..5 * REMEMBERED_MAX {
            drop(all.connect(certificate(&format!("CN={n}"), 0, 100 * DAY), now));
        }
        assert!(all.0.lock().entries.len() <= 2 * REMEMBERED_MAX + 3);
        let reported = all.expiring(now);
        assert_eq!(reported.len(), REPORTED_MAX);
        assert_eq!((&reported[0], reported[1].0), (&(now + 1, "CN=first".to_owned()), 100 * DAY));
    }
}
