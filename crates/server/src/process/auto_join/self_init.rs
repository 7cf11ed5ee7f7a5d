//! `--auto-join-init`: runs `cluster init` automatically if this process is first in the member
//! list and finds no existing cluster. `etch_cluster` checks that all listed members are empty.

use std::sync::Arc;
use std::time::Duration;

use etch_cluster::{CommandError, InitQuery, State};
use etch_os::log_warn;

use crate::process::commands::{Init, InitialData, Request};
use crate::process::join_state::JoinState;

/// The initial pause between two attempts to create the cluster. The pause doubles while the attempts fail, since each
/// attempt may read the archive.
const RETRY_MIN: Duration = Duration::from_millis(500);
const RETRY_MAX: Duration = Duration::from_secs(8);

const NO_PASSWORD: &str = "with --certs-dir, a new cluster needs root's password: set \
    --auto-join-password-file, or run `etchctl cluster init`";

/// Tries to create the cluster whenever this process is empty and is first in the member list.
/// Never returns.
pub(super) async fn run(join: &Arc<JoinState>) {
    let mut pause = RETRY_MIN;
    let mut logged = None;
    loop {
        let _ =
            join.process.report.subscribe().wait_for(|report| report.state == State::Empty).await;
        let is_founder =
            join.list().entries().first().is_some_and(|e| e.name == join.process.config.name);
        let error = if is_founder { init(join).await.err().map(|error| error.why) } else { None };
        if let Some(why) = error.as_ref().filter(|_| error != logged) {
            log_warn!(join.process.log, "--auto-join-init has not founded a cluster", "error" => why);
        }
        pause = if error.is_some() { (pause * 2).min(RETRY_MAX) } else { RETRY_MIN };
        logged = error;
        tokio::time::sleep(pause).await;
    }
}

async fn init(join: &Arc<JoinState>) -> Result<(), CommandError> {
    let root_password = join.credentials.password().await?;
    let data = InitialData::Empty { is_confirmed: false };
    #[cfg(feature = "archive")]
    let data = super::from_archive::latest(join).await?.unwrap_or(data);
    let is_restored = !matches!(data, InitialData::Empty { .. });
    if !is_restored && root_password.is_none() && !join.process.config.certs_dir.is_empty() {
        return Err(CommandError::from(NO_PASSWORD));
    }
    let moment = is_restored.then(|| "latest".to_owned());
    let source = InitQuery { moment, ..InitQuery::default() }.source(None);
    join.ask(Request::Init(Init { data, source, root_password, is_move: false })).await
}
