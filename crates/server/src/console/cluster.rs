//! Polls the peer ports of all members for the status that the console shows. Polling happens on
//! demand.

use std::time::{Duration, Instant};

use bytes::Bytes;
use etch_cluster::health::{self, Replica, View, Vitals};
use etch_cluster::{Evidence, Integrity, Judgment, ProbeResult, Row, Survey, judge};
use etch_config::Config;
use etch_member::Member;
use etch_member::clock::unix_ms;
use etch_raft_transport::CallLimits;
use futures_util::future::join_all;
use http::Request;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

use super::summary::Condition;
use crate::judgment;
use crate::shared::Shared;

/// How long the polled status of the members is cached for all open console pages.
const MAX_AGE: Duration = Duration::from_secs(2);
/// Rates are not computed between polls that are further apart than this.
const MAX_RATE_INTERVAL_MS: u64 = 60_000;
const TIMEOUT: Duration = Duration::from_secs(2);

/// A row of the console's member table: a [`health::Line`], and what only the console shows.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Line {
    pub name: String,
    /// The member ID in hexadecimal.
    pub id: Option<String>,
    pub client_urls: Vec<String>,
    pub peer_url: String,
    pub state: Condition,
    /// The role as in `etchctl cluster status`, or `none`.
    pub role: &'static str,
    pub is_voter: bool,
    /// Whether the member runs and knows a leader.
    #[serde(skip)]
    pub is_in_contact: bool,
    /// When the member has replaced damaged data, in seconds since 1970.
    #[serde(skip)]
    pub repaired_at: Vec<u64>,
    pub is_self: bool,
    /// `etch` or `etcd`; `None` if the member does not answer.
    pub program: Option<&'static str>,
    pub version: Option<String>,
    /// What the member waits for, or why it does not answer.
    pub reason: Option<String>,
    /// How many applied entries this member is behind the most advanced member. `None` if the
    /// member has not reported its index in this poll.
    pub lag: Option<u64>,
    pub size: Option<u64>,
    /// Requests per second since the previous poll.
    pub load: Option<f64>,
    /// The 99th percentile of WAL sync latency, in the last poll interval that had syncs.
    pub sync_ms: Option<f64>,
    pub vitals: Option<Vitals>,
    pub integrity: Option<Integrity>,
}

/// The result of polling the status of all members once.
#[derive(Clone)]
pub struct Round {
    /// One row per member, sorted by name.
    pub lines: Vec<Line>,
    pub replicas: Vec<Replica>,
    /// The findings for administrators.
    pub judgment: Judgment,
    /// The findings for other users, which name no client.
    pub public_judgment: Judgment,
}

/// Caches the most recently polled status of all members.
pub struct Cluster {
    config: Config,
    last: Mutex<Option<(Instant, Round)>>,
}

impl Cluster {
    pub fn new(config: &Config) -> Self {
        Self { config: config.clone(), last: Mutex::default() }
    }

    /// Returns the status of all members, polling them unless the cache is fresh. An unresponsive
    /// member delays the result by two seconds.
    pub async fn round(&self, shared: &Shared) -> Round {
        let mut last = self.last.lock().await;
        let before = match &*last {
            Some((at, round)) if at.elapsed() < MAX_AGE => return round.clone(),
            Some((_, round)) => &round.lines[..],
            None => &[],
        };
        let mut survey = judgment::survey(shared, &self.config).await;
        let evidence = Evidence { now_ms: unix_ms(), ..Evidence::default() };
        let judgment = judge(&survey, &evidence);
        for answer in survey.answers.values_mut() {
            if let ProbeResult::Etch(status) = answer
                && let Some(vitals) = &mut status.checks.vitals
            {
                vitals.client_certificates.clear();
            }
        }
        let lines = Self::lines(shared, &survey, before).await;
        let public_judgment = judge(&survey, &evidence);
        let round = Round { lines, replicas: survey.replicas(), judgment, public_judgment };
        *last = Some((Instant::now(), round.clone()));
        round
    }

    async fn lines(shared: &Shared, survey: &Survey, before: &[Line]) -> Vec<Line> {
        let member = &*shared.member;
        let rows: Vec<Row> = member.members().iter().cloned().collect();
        let evidence = Evidence::default();
        let mut view = View::new(survey, &evidence);
        // A replica knows the members even if none of them answers.
        if view.table.is_empty() {
            view.table = &rows;
        }
        let mut lines =
            join_all(view.lines().into_iter().map(|shown| Line::new(member, &view, shown))).await;
        for line in &mut lines {
            let is_same = |old: &&Line| (&old.peer_url, &old.id) == (&line.peer_url, &line.id);
            if let Some(old) = before.iter().find(is_same) {
                line.compare(old, member);
            }
        }
        lines
    }
}

async fn etcd_version(member: &Member, url: &str) -> Option<String> {
    #[derive(Deserialize)]
    struct Versions {
        etcdserver: String,
    }
    let request = Request::get("/version").body(Bytes::new()).ok()?;
    let limits = CallLimits { time: TIMEOUT, ..CallLimits::default() };
    let answer = member.peers.client.call(&[url.to_owned()], request, limits).await.ok()?;
    Some(serde_json::from_slice::<Versions>(answer.body()).ok()?.etcdserver)
}

impl Line {
    async fn new(member: &Member, view: &View<'_>, shown: health::Line) -> Self {
        let url = &shown.peer_url;
        let row = view.table.iter().find(|row| row.peer_urls.contains(url));
        let answer = view.survey.answers.get(url);
        let checks = view.survey.status(url).map(|status| &status.checks);
        let is_etcd = matches!(answer, Some(ProbeResult::Etcd(_)));
        Self {
            state: Condition::of(answer),
            is_in_contact: is_etcd || view.member(url).is_some_and(|us| us.leader != 0),
            client_urls: row.map(|row| row.client_urls.clone()).unwrap_or_default(),
            is_voter: row.is_some_and(|row| !row.is_learner),
            is_self: shown.id == Some(format!("{:x}", member.identity.member)),
            repaired_at: checks.map(|checks| checks.repaired_at.clone()).unwrap_or_default(),
            vitals: checks.and_then(|checks| checks.vitals.clone()),
            version: if is_etcd { etcd_version(member, url).await } else { shown.version },
            name: shown.name,
            id: shown.id,
            peer_url: shown.peer_url,
            role: shown.role.unwrap_or("none"),
            program: shown.program,
            reason: shown.reason,
            lag: shown.lag,
            size: shown.size,
            integrity: shown.integrity,
            ..Self::default()
        }
    }

    /// Computes the request rate and the sync latency from the difference to the previous poll.
    fn compare(&mut self, old: &Line, member: &Member) {
        let (Some(now), Some(then)) = (&self.vitals, &old.vitals) else { return };
        let interval = now.uptime_ms.saturating_sub(then.uptime_ms);
        if now.started != then.started || !(1..MAX_RATE_INTERVAL_MS).contains(&interval) {
            return;
        }
        self.load =
            Some(now.requests.saturating_sub(then.requests) as f64 * 1000.0 / interval as f64);
        let added = now.syncs.iter().zip(&then.syncs).map(|(now, then)| now.saturating_sub(*then));
        let seconds = member.metrics.disk.wal_fsync.quantile(0.99, &added.collect::<Vec<_>>());
        self.sync_ms = seconds.map(|seconds| seconds * 1000.0).or(old.sync_ms);
    }
}
