//! Polls the peer ports of all members for the status that the console shows. Polling happens on
//! demand.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use etch_cluster::health::{Replica, View, Vitals};
use etch_cluster::{Evidence, Integrity, Judgment, ProbeResult, Row, State, Survey, judge};
use etch_config::Config;
use etch_member::Member;
use etch_member::clock::unix_ms;
use etch_raft_transport::CallLimits;
use futures_util::future::join_all;
use http::Request;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

use super::summary::Condition;
use crate::judgment;
use crate::shared::Shared;

/// How long the polled status of the members is cached for all open console pages.
const MAX_AGE: Duration = Duration::from_secs(2);
/// Rates are not computed between polls that are further apart than this.
const MAX_RATE_INTERVAL_MS: u64 = 60_000;
/// The WAL sync latency above which a disk is reported as slow. It is higher than the alert's
/// threshold, because the alert covers five minutes and a poll only a few seconds.
const MAX_SYNC_MS: f64 = 500.0;
const TIMEOUT: Duration = Duration::from_secs(2);

/// A row of the console's member table: a member, or a listed machine that has not joined yet.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Line {
    pub name: String,
    /// The member ID in hexadecimal.
    pub id: Option<String>,
    pub client_urls: Vec<String>,
    pub peer_url: String,
    pub state: Condition,
    /// `leader`, `voter`, `learner` or `observer`, as in `etchctl cluster status`; `none` for a
    /// machine that is not in the member table.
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
    /// Whether `sync_ms` was measured in the latest poll interval.
    #[serde(skip)]
    pub has_synced: bool,
    pub vitals: Option<Vitals>,
    pub integrity: Option<Integrity>,
    /// The applied index.
    #[serde(skip)]
    pub applied: Option<u64>,
}

/// The result of polling the status of all members once.
#[derive(Clone)]
pub struct Round {
    /// One row per member, sorted by name.
    pub lines: Vec<Line>,
    pub replicas: Vec<Replica>,
    pub judgment: Judgment,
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
        let survey = judgment::survey(shared, &self.config).await;
        let lines = Self::lines(shared, &survey, before).await;
        let is_slow =
            |line: &&Line| line.has_synced && line.sync_ms.is_some_and(|ms| ms > MAX_SYNC_MS);
        let slow_disks = lines.iter().filter(is_slow).map(|line| line.peer_url.clone()).collect();
        let evidence = Evidence { now_ms: unix_ms(), slow_disks, ..Evidence::default() };
        let round =
            Round { lines, replicas: survey.replicas(), judgment: judge(&survey, &evidence) };
        *last = Some((Instant::now(), round.clone()));
        round
    }

    async fn lines(shared: &Shared, survey: &Survey, before: &[Line]) -> Vec<Line> {
        let member = &*shared.member;
        let rows: Vec<Row> = member.members().iter().cloned().collect();
        let urls: Vec<String> = rows.iter().flat_map(|row| row.peer_urls.clone()).collect();

        // For each member, choose the first peer URL that responded.
        let mut wanted: BTreeMap<&String, Option<&Row>> = BTreeMap::new();
        let is_silent =
            |url: &&String| matches!(survey.answers.get(*url), Some(ProbeResult::Silent(_)));
        for row in &rows {
            wanted.extend(row.peer_urls.iter().min_by_key(is_silent).map(|url| (url, Some(row))));
        }
        let evidence = Evidence::default();
        let view = View::new(survey, &evidence);
        let listed = survey.list.entries().iter().map(|entry| &entry.url);
        let listed = listed.filter(|url| view.is_listed(url));
        wanted.extend(listed.filter(|url| !urls.contains(url)).map(|url| (url, None)));
        let lines = wanted.into_iter().map(|(url, row)| line(shared, survey, url, row));
        let mut lines = join_all(lines).await;

        for line in &mut lines {
            let is_same = |old: &&Line| (&old.peer_url, &old.id) == (&line.peer_url, &line.id);
            if let Some(old) = before.iter().find(is_same) {
                line.compare(old, member);
            }
        }
        let newest = lines.iter().filter_map(|line| line.applied).max().unwrap_or(0);
        for line in &mut lines {
            line.lag = line.applied.map(|applied| newest.saturating_sub(applied));
        }
        lines.sort_by(|a, b| a.name.cmp(&b.name));
        lines
    }
}

async fn line(shared: &Shared, survey: &Survey, url: &str, row: Option<&Row>) -> Line {
    let member = &shared.member;
    let name = row.map(|row| row.name.as_str()).filter(|name| !name.is_empty());
    let answer = survey.answers.get(url);
    let is_in_contact = match answer {
        Some(ProbeResult::Etch(status)) => status.member.as_ref().is_some_and(|us| us.leader != 0),
        Some(ProbeResult::Etcd(_)) => true,
        Some(ProbeResult::Silent(_)) | None => false,
    };
    let mut line = Line {
        state: Condition::of(answer),
        is_in_contact,
        name: name.unwrap_or_else(|| survey.name(url)).to_owned(),
        id: row.map(|row| format!("{:x}", row.id)),
        client_urls: row.map(|row| row.client_urls.clone()).unwrap_or_default(),
        peer_url: url.to_owned(),
        role: match row {
            None => "none",
            Some(row) if row.is_learner => "learner",
            Some(row) if is_in_contact && row.id == member.view.leader() => "leader",
            Some(_) => "voter",
        },
        is_voter: row.is_some_and(|row| !row.is_learner),
        is_self: row.is_some_and(|row| row.id == member.identity.member),
        ..Line::default()
    };
    match answer {
        Some(ProbeResult::Etch(status)) => {
            (line.program, line.version) = (Some("etch"), Some(status.version.clone()));
            line.reason.clone_from(&status.reason);
            if status.state == State::Observer {
                line.role = status.state.name();
            }
            line.repaired_at.clone_from(&status.checks.repaired_at);
            if let Some(running) = &status.member {
                (line.applied, line.size) = (Some(running.applied), Some(running.db_size));
                line.integrity.clone_from(&running.integrity);
                line.vitals.clone_from(&status.checks.vitals);
            }
        }
        Some(ProbeResult::Etcd(_)) => {
            #[derive(Deserialize)]
            struct Versions {
                etcdserver: String,
            }
            let versions: Option<Versions> = page(member, url, "/version").await;
            (line.program, line.version) = (Some("etcd"), versions.map(|v| v.etcdserver));
        }
        Some(ProbeResult::Silent(why)) => line.reason = Some(why.clone()),
        None => {}
    }
    line
}

async fn page<T: DeserializeOwned>(member: &Member, url: &str, path: &str) -> Option<T> {
    let request = Request::get(path).body(Bytes::new()).ok()?;
    let limits = CallLimits { time: TIMEOUT, ..CallLimits::default() };
    let answer = member.peers.client.call(&[url.to_owned()], request, limits).await.ok()?;
    serde_json::from_slice(answer.body()).ok()
}

impl Line {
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
        self.has_synced = seconds.is_some();
        self.sync_ms = seconds.map(|seconds| seconds * 1000.0).or(old.sync_ms);
    }
}
