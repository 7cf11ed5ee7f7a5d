//! Callers whose response waits for more than their own entry: for a compaction or a commit of
//! the B+tree.

use etch_api::Error;
use etch_state::Reply;

/// A caller with its response.
type Response<T> = (T, Result<Reply, Error>);

/// The callers whose responses are deferred.
pub(crate) struct Deferred<T> {
    /// The request ids of physical compactions that are not applied yet.
    physical: Vec<u64>,
    /// Callers of physical compactions, each with the revision whose compaction it waits for.
    compactions: Vec<(i64, Response<T>)>,
    /// Callers that wait for a commit of the B+tree, each with the number of that commit.
    commits: Vec<(u64, Response<T>)>,
}

impl<T> Deferred<T> {
    pub fn new() -> Self {
        Self { physical: Vec::new(), compactions: Vec::new(), commits: Vec::new() }
    }

    /// Remembers that the request `id` is a physical compaction.
    pub fn add_physical(&mut self, id: u64) {
        self.physical.push(id);
    }

    /// Forgets the request `id`. Returns whether it was a physical compaction.
    pub fn remove_physical(&mut self, id: u64) -> bool {
        let at = self.physical.iter().position(|physical| *physical == id);
        at.map(|at| self.physical.swap_remove(at)).is_some()
    }

    /// Defers a response until the compaction to `revision` is in the B+tree.
    pub fn wait_for_compaction(&mut self, revision: i64, response: Response<T>) {
        self.compactions.push((revision, response));
    }

    /// Records that the compaction to `revision` is complete. Its callers then wait for the commit
    /// with the number `commit`.
    pub fn compacted(&mut self, revision: i64, commit: u64) {
        let done = self.compactions.extract_if(.., |(at, _)| *at <= revision);
        self.commits.extend(done.map(|(_, response)| (commit, response)));
    }

    /// Defers a response until the commit with the number `commit` has finished.
    pub fn wait_for_commit(&mut self, commit: u64, response: Response<T>) {
        self.commits.push((commit, response));
    }

    /// Whether a caller waits for a commit with a number above `commit`.
    pub fn awaits_commit_after(&self, commit: u64) -> bool {
        self.commits.iter().any(|(at, _)| *at > commit)
    }

    /// Takes the responses that have waited for the commits up to the number `commit`.
    pub fn committed(&mut self, commit: u64) -> impl Iterator<Item = Response<T>> {
        self.commits.extract_if(.., move |(at, _)| *at <= commit).map(|(_, response)| response)
    }

    /// Takes all responses that wait for a compaction or a commit. That work has ended with the
    /// state that a snapshot has replaced.
    pub fn state_replaced(&mut self) -> impl Iterator<Item = Response<T>> {
        let compactions = self.compactions.drain(..).map(|(_, response)| response);
        compactions.chain(self.commits.drain(..).map(|(_, response)| response))
    }

    #[cfg(test)]
    pub fn has_physical(&self) -> bool {
        !self.physical.is_empty()
    }
}
