//! Creates a cluster exactly once.
//!
//! Empty disks look the same on the first day and after a total data loss. A member therefore
//! creates a cluster only on the operator's command, and only if every listed member reports an
//! empty data directory.

use etch_mutant::mutant;

use crate::agent::Agent;
use crate::{CommandError, Entry, Machine, Mode, ProbeResult, State, Survey};

/// Why `cluster init` must not create a cluster.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CreateError {
    /// A listed member runs in the cluster with this id.
    #[error("cluster {0:x} exists already")]
    Exists(u64),
    /// A member does not answer or is still starting. A retry may succeed.
    #[error("{0}")]
    NotYet(String),
    /// The operator must change something.
    #[error("{0}")]
    Refused(String),
}

impl From<CreateError> for CommandError {
    fn from(error: CreateError) -> Self {
        Self { is_temporary: !matches!(error, CreateError::Refused(_)), why: error.to_string() }
    }
}

/// Checks that all listed members have no data and have the same auto-join list. Returns their
/// instance IDs in the order of the list.
///
/// # Errors
/// Returns the cause, with the member's name. An error that needs the operator takes precedence
/// over a temporary error.
pub fn check_may_create(survey: &Survey) -> Result<Vec<u64>, CreateError> {
    if let Some(conflict) = survey.conflict() {
        return Err(CreateError::Refused(conflict));
    }
    if let Some(why) = survey.held() {
        return Err(CreateError::Refused(why));
    }
    if let Some(cluster) = survey.clusters().into_keys().next() {
        return Err(CreateError::Exists(cluster));
    }
    let unlisted = survey.answers.iter().find_map(|(url, answer)| Some((url, answer.table()?.0)));
    if let Some((url, cluster)) = unlisted {
        return Err(CreateError::Refused(format!(
            "cluster {cluster:x} runs on {}, which is not listed. To move a cluster, list both its old and its new \
             members until the new members are voters",
            survey.name(url)
        )));
    }
    let is_removed = |url: &&String| {
        survey.status(url).is_some_and(|s| s.state == State::Removed && s.mode == Mode::AutoJoin)
    };
    if let Some(url) = survey.answers.keys().find(is_removed) {
        return Err(CreateError::Refused(format!(
            "{} has data of a cluster (removed). To use the data, add that member to the list of every member and \
             run `etchctl cluster recover`. To discard the data, stop that member, and move its data directory and any \
             --wal-dir away",
            survey.name(url)
        )));
    }
    let checked: Vec<_> = survey.list.entries().iter().map(|e| check_empty(survey, e)).collect();
    let mut errors = checked.iter().filter_map(|checked| checked.as_ref().err());
    if let Some(refused) = errors.find(|error| matches!(error, CreateError::Refused(_))) {
        return Err(refused.clone());
    }
    checked.into_iter().collect()
}

fn check_empty(survey: &Survey, Entry { name, url }: &Entry) -> Result<u64, CreateError> {
    use CreateError::{NotYet, Refused};
    mutant!(
        FoundsBesideSilent,
        if survey.status(url).is_none() {
            return Ok(0);
        }
    );
    let status = match survey.answers.get(url) {
        Some(ProbeResult::Etch(status)) => status,
        Some(ProbeResult::Silent(why)) => {
            return Err(NotYet(format!("{name} does not answer: {why}")));
        }
        _ => return Err(NotYet(format!("{name} does not answer"))),
    };
    if status.mode != Mode::AutoJoin {
        return Err(Refused(format!("{name} runs without --auto-join")));
    }
    if status.name != *name {
        return Err(Refused(format!(
            "{url} is listed as {name}, but {} answers there",
            status.name
        )));
    }
    if status.list != survey.list {
        let theirs = &status.list;
        let ours = &survey.list;
        return Err(Refused(format!(
            "the lists differ: {name} has {theirs}, but another member has {ours}"
        )));
    }
    match status.state {
        State::Empty => Ok(status.instance),
        State::Damaged => Err(Refused(format!(
            "{name} has data of a cluster ({}); to discard the data, move its data directory and any --wal-dir away",
            status.state.name()
        ))),
        state => Err(NotYet(format!("{name} is {}", state.name()))),
    }
}

impl<M: Machine> Agent<'_, M> {
    /// Creates a new cluster with this process as its first member.
    ///
    /// A process never goes from having data to being empty under one instance ID. So if two
    /// surveys find the same empty instances, all disks were empty at one moment between the
    /// surveys, and no cluster of these members is left.
    pub async fn create_cluster(&mut self) -> Result<(), CommandError> {
        let callers = self.machine.callers().await;
        let first = self.survey_with(self.machine.probers()).await;
        let instances = check_may_create(&first)?;
        if instances.first() != Some(&self.machine.instance()) {
            let founder = first.list.entries().first().map_or("", |entry| &entry.name);
            return Err(format!(
                "only {founder}, the first member in the list, can create the cluster"
            )
            .into());
        }
        // Incoming raft requests show that a cluster exists. Its other members may be missing from
        // the survey because the list was shortened.
        if let Some(caller) = callers.first() {
            return Err(format!(
                "{caller} has data of a cluster and calls this member; stop {caller} first"
            )
            .into());
        }
        if check_may_create(&self.survey().await)? != instances {
            return Err(CommandError::temporary("a member has restarted meanwhile"));
        }
        self.report(State::Starting, None, false);
        self.machine.create_cluster().await?;
        self.is_new_cluster = true;
        Ok(())
    }
}
