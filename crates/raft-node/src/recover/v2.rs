//! Finds the keys, users and roles of etcd's v2 API in a data directory, and keeps etch's first start
//! from dropping them unasked.

use std::sync::Arc;

use etch_api::pb::{raftpb, walpb};
use etch_disk::backend::Bolt;
use etch_disk::fs::Disk;
use etch_disk::snap::{self, Snapshotter};
use etch_state::writes_v2_content;

use super::{RecoverError, Recovery};

/// Begins with the text of etcd 3.6, which refuses the same directories.
const REFUSAL: &str = "detected disallowed custom content in v2store: the data directory has keys, users or roles of \
    etcd's v2 API, which etch would drop, and which no backup contains. If you need them, start etcd 3.5 again, and copy \
    them to v3 keys. Then start etch with --v2-deprecation=write-only-drop-data (ETCD_V2_DEPRECATION), or drop them with \
    `etchutl doctor --repair`";

impl Recovery {
    /// Returns whether the snapshot `at`, or an entry after it, has keys, users or roles of the v2 API.
    ///
    /// # Errors
    /// There is such content, it may not be dropped, and no member of etch has run on this directory. A later refusal
    /// would stop a member of a working cluster.
    pub(super) fn check_v2_content(
        &self,
        disk: &Arc<dyn Disk>,
        backend: &Bolt,
        at: &walpb::Snapshot,
        entries: &[raftpb::Entry],
    ) -> Result<bool, RecoverError> {
        let found =
            Snapshotter::new(Arc::clone(disk), &self.snap_dir).find(std::slice::from_ref(at));
        let store = found.ok().and_then(|found| found.snapshot?.data);
        let has_content = store.is_some_and(|store| snap::has_v2_content(&store))
            || entries.iter().filter_map(|entry| entry.data.as_ref()).any(writes_v2_content);
        let has_checksums = backend.checksum_progress().0 > 0;
        if has_content
            && !self.may_drop_v2_content
            && !self.has_run_etch(disk.as_ref(), has_checksums)?
        {
            return Err(RecoverError::Refused(REFUSAL.into()));
        }
        Ok(has_content)
    }
}
