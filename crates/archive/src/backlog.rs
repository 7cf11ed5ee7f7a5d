//! Reads a backlog: the entries that a cluster may have committed while the uploader was away. The
//! marks of those entries have a time that may be too late.

use etch_api::internal::{RequestKind, decode_entry};
use etch_api::pb::raftpb::Entry;

use crate::format::is_request;
use crate::segments::Segments;
use crate::{Error, Mark};

/// What the entries of a backlog do.
pub(crate) struct Backlog {
    /// The last mark of the backlog.
    pub last: Mark,
    /// Whether an entry is a put, a delete or a transaction.
    pub may_change_keys: bool,
    /// Whether an entry changes users or roles, or turns authentication on or off.
    pub may_change_auth: bool,
}

impl Backlog {
    /// Reads the entries after `before` for as long as their marks are late. `first` is the first
    /// entry of the first late mark.
    pub fn read(mut segments: Segments<'_>, before: Mark, first: u64) -> Result<Self, Error> {
        let mut backlog = Self { last: before, may_change_keys: false, may_change_auth: false };
        let mut next = first;
        while let Some(segment) = segments.next(next)? {
            for &mark in segment.header.marks.iter().filter(|mark| mark.index >= first) {
                if next > segment.header.untimed {
                    break;
                }
                backlog.last = mark;
                next = mark.index + 1;
            }
            let is_late = |entry: &&Entry| (before.index + 1..next).contains(&entry.index());
            segment.entries.iter().filter(is_late).for_each(|entry| backlog.add(entry));
            if next <= segment.last_mark().index {
                break;
            }
        }
        Ok(backlog)
    }

    fn add(&mut self, entry: &Entry) {
        use RequestKind::*;

        let request = entry.data.as_ref().filter(|_| is_request(entry)).map(decode_entry);
        match request.and_then(|request| request.ok()?.kind) {
            Some(Put | DeleteRange | Txn) => self.may_change_keys = true,
            Some(
                AuthEnable
                | AuthDisable
                | AuthUserAdd
                | AuthUserDelete
                | AuthUserChangePassword
                | AuthUserGrantRole
                | AuthUserRevokeRole
                | AuthRoleAdd
                | AuthRoleDelete
                | AuthRoleGrantPermission
                | AuthRoleRevokePermission,
            ) => self.may_change_auth = true,
            _ => {}
        }
    }
}
