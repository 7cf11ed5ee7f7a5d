//! The requests that no limit delays or refuses: those that free a resource or keep one alive,
//! health probes, and those of administrators.

use etch_api::{KeyRange, Method};
use etch_raft_node::requests::Subject;

use crate::usage::RequestInfo;

/// The key with which Kubernetes' API servers agree on which of them compacts.
const COMPACTION_KEY: &[u8] = b"compact_rev_key";
/// The key, under any prefix, that Kubernetes' API servers and `etcdctl endpoint health` read to check the member: a
/// refusal would get them or the member restarted.
const HEALTH_KEY: &[u8] = b"health";

/// Whether limits apply to a method.
pub fn is_limited(method: Method) -> bool {
    matches!(
        method,
        Method::Range
            | Method::RangeStream
            | Method::Put
            | Method::DeleteRange
            | Method::Txn
            | Method::Watch
            | Method::LeaseGrant
            | Method::Lock
            | Method::Campaign
            | Method::Proclaim
            | Method::Leader
            | Method::Observe
    )
}

/// Whether a request is that of a Kubernetes API server which is about to compact, or a probe of the member's health.
pub fn is_vital(method: Method, subject: &Subject) -> bool {
    let Some(KeyRange::Single(key)) = &subject.keys else { return false };
    let probes = || {
        let prefix = key.strip_suffix(HEALTH_KEY);
        method == Method::Range && prefix.is_some_and(|p| p.is_empty() || p.ends_with(b"/"))
    };
    subject.others.is_empty() && (key == COMPACTION_KEY || probes())
}

/// Whether a request releases a lock or resigns, as client libraries do it: it deletes one key that has a lease, alone
/// or in a transaction that compares only this key.
///
/// The member may not have the key: it may be behind the one that has granted the lock, or the lease may have expired.
/// Then the key's name decides.
pub fn is_release(
    request: &RequestInfo<'_>,
    has_lease: impl FnOnce(&[u8]) -> bool,
    exists: impl FnOnce(&KeyRange) -> bool,
) -> bool {
    let subject = request.subject;
    let Some(keys @ KeyRange::Single(key)) = &subject.keys else { return false };
    let deletes = request.method == Method::DeleteRange || subject.is_txn_of_one_delete;
    // Without the permission, the kind of error would show whether the key exists.
    deletes
        && subject.others.is_empty()
        && request.is_permitted
        && (has_lease(key) || ends_in_lease_id(key) && !exists(keys))
}

/// Whether a key is named like that of a lock or a candidate: `PREFIX/LEASE`, with an id that a server has chosen, in
/// hexadecimal without leading zeros.
fn ends_in_lease_id(key: &[u8]) -> bool {
    let digits = key.iter().rev().take_while(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    let digits = digits.count();
    (10..=16).contains(&digits) && key[..key.len() - digits].ends_with(b"/")
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;
    use crate::usage::ClientIdentity;

    const LOCK: &str = "jobs/694d7a1b2c3d4e05";

    fn about(key: &'static str) -> Subject {
        Subject { keys: Some(KeyRange::Single(key.into())), ..Subject::default() }
    }

    fn request_info(method: Method, subject: &Subject) -> RequestInfo<'_> {
        let who = ClientIdentity::default();
        let at = Instant::now();
        RequestInfo { method, who, subject, is_permitted: true, received: 0, at }
    }

    #[test]
    fn a_release_is_a_permitted_delete_of_one_key_with_a_lease() {
        let releases = |request| is_release(&request, |_| true, |_| true);
        let key = about("a");
        let txn = Subject { is_txn_of_one_delete: true, ..about("a") };
        let compares = Subject { others: vec![KeyRange::All], ..txn.clone() };
        let range = Subject { keys: Some(KeyRange::prefix("a".into())), ..Subject::default() };
        assert!(releases(request_info(Method::DeleteRange, &key)));
        assert!(releases(request_info(Method::Txn, &txn)));
        assert!(!releases(request_info(Method::Put, &key)));
        assert!(!releases(request_info(Method::Txn, &key)));
        assert!(!releases(request_info(Method::Txn, &compares)));
        assert!(!releases(request_info(Method::DeleteRange, &range)));
        assert!(!releases(RequestInfo {
            is_permitted: false,
            ..request_info(Method::DeleteRange, &key)
        }));
    }

    #[test]
    fn a_member_that_lacks_the_key_knows_a_lock_by_its_name() {
        let releases = |key, exists: bool| {
            is_release(&request_info(Method::DeleteRange, &about(key)), |_| false, |_| exists)
        };
        assert!(releases(LOCK, false));
        assert!(!releases(LOCK, true), "it exists without a lease");
        for key in ["jobs/1", "jobs/result", "694d7a1b2c3d4e05", "jobs/694d7a1b2c3d4e0506"] {
            assert!(!releases(key, false), "{key}");
        }
    }
}
