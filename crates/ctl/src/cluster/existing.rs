//! Handles `cluster init` when a cluster already exists. The command then succeeds only if that
//! cluster matches the given flags.

use std::time::Duration;

use etch_cli::Failure;
use etch_client::EtcdError;
use etch_cluster::health::{Archive, View, Vitals};
use etch_cluster::{Evidence, InitQuery, Mode, Survey};

use super::peers::Peers;
use crate::exit;
use crate::wait::{Attempt, Wait};

/// How long `cluster init` waits for an election or a membership change in the existing cluster to finish.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);
const HOW_TO_REPLACE: &str = "To replace its data, stop all members, move their data directories and any --wal-dir \
    away, start them, and repeat this command";
/// The same for members without `--auto-join`, which would create an empty cluster if they started without data.
const HOW_TO_REPLACE_BY_HAND: &str = "Members without --auto-join cannot use this command. To replace their data, stop \
    all members, move their data directories and any --wal-dir away, and run `etchutl snapshot restore` for each \
    member before you start it. `etch archive restore` writes a snapshot of an archive";

/// The cluster that `cluster init` was asked to create.
pub struct RequestedCluster<'a> {
    /// The ID of the cluster that was found.
    pub existing: u64,
    pub query: &'a InitQuery,
    /// The data to restore, as [`InitQuery::source`] describes it.
    pub source: Option<&'a str>,
}

/// Fails unless the members form a single cluster that matches `wanted`.
pub fn check(peers: &Peers, wait: Wait, wanted: &RequestedCluster<'_>) -> Result<(), Failure> {
    wait.at_most(SETTLE_TIMEOUT).retry(|| {
        let survey = peers.survey()?;
        compare(&survey, wanted, || peers.parts.runtime.block_on(has_auth(peers, &survey)))
    })
}

impl RequestedCluster<'_> {
    fn mismatch(&self, why: impl Into<String>) -> Failure {
        let text = format!("cluster {:x} exists already, and nothing was changed", self.existing);
        Failure::new(exit::ERROR, text).because(why)
    }
}

/// Compares the existing cluster with `wanted`.
fn compare(
    survey: &Survey,
    wanted: &RequestedCluster<'_>,
    has_auth: impl Fn() -> Option<bool>,
) -> Result<(), Attempt> {
    let splits = View::new(survey, &Evidence::default()).splits();
    if !splits.is_empty() {
        return Err(Attempt::temporary(wanted.mismatch(splits.join("\n"))));
    }
    if let Some(source) = wanted.source {
        check_restored(survey, wanted, source)?;
    }
    match wanted.query.enables_auth.then(has_auth) {
        None | Some(Some(true)) => Ok(()),
        Some(Some(false)) => Err(Attempt::permanent(wanted.mismatch(
            "its authentication is off. Add the user root, give all members --certs-dir or root's password in \
             --auto-join-password-file, and run `etchctl auth enable`",
        ))),
        Some(None) => Err(Attempt::temporary(
            wanted.mismatch("no member tells whether its authentication is on"),
        )),
    }
}

/// Returns the restore that has created the cluster, if the members have recorded one.
pub fn restored_from(survey: &Survey) -> Option<&str> {
    survey.running().find_map(|(.., member)| member.restored_from.as_deref())
}

/// Returns the advice on how to replace the data of the running members.
fn how_to_replace(survey: &Survey) -> &'static str {
    let is_manual = survey.list.entries().is_empty()
        || survey.running().any(|(_, status, _)| status.mode == Mode::Manual);
    if is_manual { HOW_TO_REPLACE_BY_HAND } else { HOW_TO_REPLACE }
}

/// Checks that the cluster was restored from `source`, or already has that data.
fn check_restored(
    survey: &Survey,
    wanted: &RequestedCluster<'_>,
    source: &str,
) -> Result<(), Attempt> {
    let recorded = restored_from(survey);
    let query = wanted.query;
    let wants_latest = query.moment.as_deref() == Some("latest") && query.timeline.is_none();
    if wants_latest && continues_archive(survey) {
        return Ok(());
    }
    if recorded == Some(source) {
        return if wants_latest { check_still_latest(survey, wanted) } else { Ok(()) };
    }
    let why = match recorded {
        Some(other) => format!("it was not restored from {source}, but from {other}"),
        None => "it was not restored".into(),
    };
    Err(Attempt::new(wanted.mismatch(format!("{why}. {}", how_to_replace(survey))), wants_latest))
}

/// Checks a cluster that was restored from `latest`, but is not known to continue the archive. The
/// meaning of `latest` changes over time, so the cluster may be left from an earlier restore.
fn check_still_latest(survey: &Survey, wanted: &RequestedCluster<'_>) -> Result<(), Attempt> {
    let why = if led_vitals(survey).next().is_none() {
        "it has no leader yet".to_owned()
    } else if archives(survey).any(|archive| archive.is_shared) {
        format!(
            "the archive may have newer data than this cluster was restored from; see `etch archive list`. {}",
            how_to_replace(survey)
        )
    } else if archives(survey).next().is_some() {
        "it was restored from the archive, but it has no backup yet, so it is not known whether the archive has newer data. \
         Keep the cluster, check its backup with `etchctl cluster status`, and repeat this command later"
            .to_owned()
    } else {
        // The members do not write to an archive, as in a practice restore.
        return Ok(());
    };
    Err(Attempt::temporary(wanted.mismatch(why)))
}

/// Returns `true` if the archive holds only this cluster's history, so that the cluster already has
/// the archive's latest data.
fn continues_archive(survey: &Survey) -> bool {
    archives(survey).any(|archive| archive.oldest > 0 && !archive.is_shared)
}

/// The state of the archive, as each voter that has a leader reports it.
fn archives(survey: &Survey) -> impl Iterator<Item = &Archive> {
    led_vitals(survey).filter_map(|vitals| vitals.archive.as_ref())
}

/// Returns the health data (`Vitals`) reported by each voter that has a leader.
fn led_vitals(survey: &Survey) -> impl Iterator<Item = &Vitals> {
    let led = survey.running().filter(|(.., member)| member.is_voter() && member.leader != 0);
    led.filter_map(|(_, status, _)| status.checks.vitals.as_ref())
}

async fn has_auth(peers: &Peers, survey: &Survey) -> Option<bool> {
    let told = survey.running().filter_map(|(_, s, m)| Some((m.applied, s.checks.has_auth?)));
    if let Some((_, has_auth)) = told.max() {
        return Some(has_auth);
    }
    // etcd reports the authentication status only on its client ports.
    let evidence = Evidence::default();
    for url in View::new(survey, &evidence).table.iter().flat_map(|row| &row.client_urls) {
        let Ok(client) = peers.parts.client_of(url).await else { continue };
        match client
            .with_timeout(peers.parts.limit)
            .auth_status()
            .await
            .map_err(|error| error.etcd())
        {
            Ok(status) => return Some(status.enabled),
            Err(Some(
                EtcdError::UserEmpty | EtcdError::UserNotFound | EtcdError::PermissionDenied,
            )) => return Some(true),
            Err(_) => {}
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use etch_cluster::Status;
    use etch_cluster::health::Archive;

    use super::super::fixtures::{CLUSTER, etch, survey, voter};
    use super::*;

    fn holds(query: &str, c: Status, has_auth: Option<bool>) -> bool {
        let query = &InitQuery::parse(query).expect("a query");
        let survey = survey([voter("a", 1, 7), voter("b", 1, 7), c].map(etch));
        let source = query.source(None);
        let wanted = RequestedCluster { existing: CLUSTER, query, source: source.as_deref() };
        compare(&survey, &wanted, || has_auth).is_ok()
    }

    #[test]
    fn an_old_restore_of_latest_does_not_count_beside_another_history() {
        for is_shared in [false, true] {
            let mut c = voter("c", 1, 7);
            c.member.as_mut().expect("it runs").restored_from =
                Some("the archive at latest".into());
            let vitals = c.checks.vitals.get_or_insert_default();
            vitals.archive = Some(Archive { oldest: 1, is_shared, ..Archive::default() });
            assert_eq!(holds("from-archive=latest", c, None), !is_shared);
        }
    }

    #[test]
    fn an_unconfirmed_restore_of_latest_is_neither_accepted_nor_discarded() {
        let query = &InitQuery::parse("from-archive=latest").expect("a query");
        let source = query.source(None);
        let wanted = RequestedCluster { existing: CLUSTER, query, source: source.as_deref() };
        for (leader, cause) in [(0, "no leader"), (1, "no backup yet")] {
            let members = ["a", "b", "c"].map(|name| {
                let mut status = voter(name, leader, 7);
                status.member.as_mut().expect("it runs").restored_from = source.clone();
                let vitals = status.checks.vitals.get_or_insert_default();
                vitals.archive = Some(Archive::default());
                etch(status)
            });
            let Attempt { failure, is_temporary, .. } =
                compare(&survey(members), &wanted, || None).unwrap_err();
            let why = failure.cause;
            assert!(is_temporary && why.contains(cause) && !why.contains(HOW_TO_REPLACE), "{why}");
        }
    }

    #[test]
    fn a_restore_that_has_worked_is_recognized() {
        let mut c = voter("c", 1, 7);
        c.member.as_mut().expect("it runs").restored_from = Some("the archive at rev:7".into());
        assert!(holds("from-archive=rev:7", c.clone(), None));
        assert!(!holds("from-archive=rev:8", c.clone(), None));
        assert!(!holds("from-archive=rev:7&timeline=2", c, None));
    }

    #[test]
    fn an_existing_cluster_must_be_what_was_asked_for() {
        let c = || voter("c", 1, 7);
        assert!(holds("", c(), None) && !holds("", voter("c", 3, 7), None));
        for has_auth in [None, Some(false), Some(true)] {
            assert_eq!(holds("enable-auth=true", c(), has_auth), has_auth == Some(true));
        }
        for (moment, is_shared, want) in
            [("latest", false, true), ("latest", true, false), ("rev:7", false, false)]
        {
            let mut c = c();
            let vitals = c.checks.vitals.get_or_insert_default();
            vitals.archive = Some(Archive { oldest: 1, is_shared, ..Archive::default() });
            assert_eq!(holds(&format!("from-archive={moment}"), c, None), want);
        }
    }
}
