//! Connects a replica to one of its sources, in the order that `etch_raft_node::replica::Sources`
//! chooses.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use etch_member::peers::frames::{
    self, CLUSTER, Frame, PATH, SEARCHER, SEARCHER_POSITION, UPSTREAM, Welcome,
};
use etch_os::log_warn;
use etch_raft_node::replica::End;
use etch_raft_transport::CallLimits;
use etch_raft_transport::duplex::{self, Receiver, Sender};
use etch_state::copies::{CopyPosition, History};
use etch_tls::DialFault;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use http::{HeaderValue, Request, StatusCode, Uri};
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::Replica;
use crate::process::replica_state::{is_local, unguarded_urls};

/// The delay between starting concurrent connection attempts to successive sources.
const STAGGER: Duration = Duration::from_millis(100);
/// The timeout for probing a source.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for a source's `Welcome` frame. It is longer than the timeout of a probe, since the source needs a read
/// index and may check a password.
const WELCOME_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum number of member IDs in a probe, whose headers have a limited size.
const MEMBER_IDS_MAX: usize = 32;

/// A link that a source has accepted.
pub(super) struct Connection {
    /// The index of the source in the replica's list of source URLs.
    pub source: usize,
    pub welcome: Welcome,
    pub to: Sender,
    pub from: Receiver,
}

/// Why no source was found.
#[derive(Default)]
pub(super) struct NoSource {
    /// The error of each connection attempt, sorted so that the same errors produce the same
    /// message.
    causes: BTreeSet<String>,
    /// The sources that have refused the replica's credentials.
    pub refusers: BTreeSet<usize>,
    /// Whether a source belongs to a cluster that has replaced the replica's cluster.
    pub is_replaced: bool,
    /// The sources that have discarded their data because it was wrong, or because they lost the
    /// permission to serve it.
    pub withdrawn: BTreeSet<usize>,
    /// The IDs of the probed replicas and of their upstream sources, used to detect cycles.
    upstream: BTreeSet<u64>,
}

impl NoSource {
    fn of(why: impl std::fmt::Display) -> Self {
        Self { causes: [why.to_string()].into(), ..Self::default() }
    }

    fn add(&mut self, url: &str, other: Self) {
        // Connection errors already contain the URL, so do not repeat it.
        let with_url = |why: String| if why.contains(url) { why } else { format!("{url}: {why}") };
        self.causes.extend(other.causes.into_iter().map(with_url));
        self.refusers.extend(other.refusers);
        self.is_replaced |= other.is_replaced;
        self.upstream.extend(other.upstream);
        self.withdrawn.extend(other.withdrawn);
    }

    pub fn describe(&self) -> String {
        format!("no source: {}", Vec::from_iter(self.causes.iter().cloned()).join("; "))
    }
}

impl Replica {
    /// Connects to the first source that answers and belongs to the replica's cluster.
    pub(super) async fn find_source(&self) -> Result<Connection, NoSource> {
        let order = self.sources.borrow().order().into_iter().zip(0..);
        let mut attempts = FuturesUnordered::from_iter(order.map(async |(source, rank)| {
            sleep(STAGGER * rank).await;
            (source, self.connect(source).await)
        }));
        let mut none = NoSource::default();
        while let Some((source, attempt)) = attempts.next().await {
            match attempt {
                Ok(found) => return Ok(found),
                Err(failure) => none.add(&self.urls[source], failure),
            }
        }
        self.set_upstream(none.upstream.iter().copied());
        Err(none)
    }

    /// Finds a source to copy the database from. Probes all sources first, to notice if one belongs
    /// to another cluster.
    pub(super) async fn find_original(&self) -> Result<Connection, NoSource> {
        futures_util::future::join_all((0..self.urls.len()).map(|source| self.probe(source))).await;
        let found = self.find_source().await?;
        self.sources.borrow_mut().copying(found.welcome.cluster);
        Ok(found)
    }

    fn check_cluster(&self, source: usize, cluster: u64) -> Result<(), NoSource> {
        match self.sources.borrow_mut().check_cluster(source, cluster) {
            Err(End::OtherHistory) if self.host.member_lifecycle().is_none() => Ok(()),
            checked => checked.map_err(|why| NoSource {
                is_replaced: why == End::OtherHistory,
                ..NoSource::of(why)
            }),
        }
    }

    /// For a source that requires client certificates: fails if this replica would serve the data
    /// without them. Loopback and Unix ports only cause a warning, since they may be meant for a
    /// local program.
    fn check_guarded(&self, source: usize) -> Result<(), NoSource> {
        let process = &self.state.process;
        for url in unguarded_urls(&process.config) {
            if !is_local(url) {
                let why = format!(
                    "its clients need certificates, but those of {url} would not: give the replica --certs-dir, \
                     or https URLs with --client-cert-auth"
                );
                return Err(NoSource { refusers: [source].into(), ..NoSource::of(why) });
            }
            log_warn!(
                process.log,
                "the source's clients need certificates, but local clients of this replica do not",
                "client-url" => url.to_string(),
            );
        }
        Ok(())
    }

    /// Connects with the password in the file, and after a refusal with the last accepted password.
    /// So the operator can update the file before changing root's password.
    async fn connect(&self, source: usize) -> Result<Connection, NoSource> {
        self.probe(source).await?;
        // If the password file is unreadable, connect anyway. The source may need no password, and
        // otherwise the replica must see its refusal.
        let read = self.state.credentials.password().await.map_err(|e| e.to_string());
        let mut passwords = Vec::from_iter(read.clone().unwrap_or_default());
        let accepted = self.accepted_password.borrow().clone();
        passwords.extend(accepted.filter(|accepted| !passwords.contains(accepted)));
        let mut passwords = passwords.into_iter();
        loop {
            let password = passwords.next();
            match self.open_link(source, password.clone()).await {
                Ok(connection) => {
                    self.accepted_password.replace(password);
                    return Ok(connection);
                }
                Err(none) if none.refusers.is_empty() => return Err(none),
                Err(_) if passwords.len() > 0 => {}
                Err(mut none) => {
                    none.causes.extend(read.err());
                    return Err(none);
                }
            }
        }
    }

    async fn open_link(
        &self,
        source: usize,
        password: Option<String>,
    ) -> Result<Connection, NoSource> {
        let url = &self.urls[source];
        let opening = async {
            let (to, mut from) = duplex::connect(&self.client, url, PATH, PROBE_TIMEOUT)
                .await
                .map_err(NoSource::of)?;
            let hello = Frame::Hello { name: self.state.process.config.name.clone(), password };
            frames::send(&to, [hello]).await.map_err(NoSource::of)?;
            match frames::receive_first(&mut from).await.map_err(NoSource::of)? {
                Frame::Welcome(welcome) => {
                    self.check_cluster(source, welcome.cluster)?;
                    if welcome.needs_certificates {
                        self.check_guarded(source)?;
                    }
                    Ok(Connection { source, welcome, to, from })
                }
                Frame::Untrusted(why) => {
                    Err(NoSource { refusers: [source].into(), ..NoSource::of(why) })
                }
                _ => Err(NoSource::of("it has sent a wrong frame")),
            }
        };
        timeout(WELCOME_TIMEOUT, opening)
            .await
            .map_err(|_| NoSource::of("it has not reached a quorum in time"))?
    }

    /// Returns the position of the data that the replica serves, or else of its previous database.
    async fn position(&self) -> Option<CopyPosition> {
        let member = self.state.process.member();
        let mut position = match member.filter(|_| self.offered.get().is_none()) {
            Some(member) => {
                let at = member.view.position();
                let members = member.members();
                let cluster = Some(member.identity.cluster);
                let history = History::new(cluster, &members, members.last_raise().revision);
                let (term, index, revision) = (at.term, at.index, at.revision);
                CopyPosition { history, term, index, applied: index, revision }
            }
            None => self.on_disk(|directory, _| directory.previous_position().ok()).await?,
        };
        let ids = &mut position.history.members;
        *ids = ids.iter().copied().take(MEMBER_IDS_MAX).collect();
        Some(position)
    }

    /// Checks that the URL is a usable source. The request has no streaming body, since servers
    /// other than etch would wait for its end before answering.
    async fn probe(&self, source: usize) -> Result<(), NoSource> {
        let mut request = Request::new(Bytes::new());
        *request.uri_mut() = Uri::from_static(PATH);
        let us = self.state.replicas().swap_remove(0);
        let revision = self.offered.get().unwrap_or(us.revision);
        let description = json!({ "id": us.id, "name": us.name, "revision": revision });
        if revision > 0
            && let Ok(description) = HeaderValue::try_from(description.to_string())
        {
            request.headers_mut().insert(SEARCHER, description);
            if let Some(position) = self.position().await
                && let Ok(position) = HeaderValue::try_from(json!(position).to_string())
            {
                request.headers_mut().insert(SEARCHER_POSITION, position);
            }
        }
        let limits = CallLimits { time: PROBE_TIMEOUT, body: 4096 };
        let answer = self.client.call(&self.urls[source..=source], request, limits).await;
        let answer = answer.map_err(|error| NoSource {
            refusers: matches!(DialFault::of(&error), DialFault::Alert(_))
                .then_some(source)
                .into_iter()
                .collect(),
            ..NoSource::of(error)
        })?;
        let ids = answer.headers().get(UPSTREAM).map(|ids| serde_json::from_slice(ids.as_bytes()));
        let Some(Ok::<BTreeSet<u64>, _>(upstream)) = ids else {
            return Err(NoSource::of(format!(
                "{}: this is no peer port of etch; beside etcd, follow an --observer",
                answer.status()
            )));
        };
        match answer.headers().get(CLUSTER).and_then(|id| id.to_str().ok()?.parse().ok()) {
            Some(0) => self.sources.borrow_mut().waits_too(source),
            Some(cluster) => self.check_cluster(source, cluster)?,
            None => {}
        }
        let why = match answer.status() {
            _ if upstream.contains(&self.id) => {
                "it depends on this replica: the sources form a circle".into()
            }
            StatusCode::OK => return Ok(()),
            _ => String::from_utf8_lossy(answer.body()),
        };
        let withdrawn =
            (answer.status() == StatusCode::CONFLICT).then_some(source).into_iter().collect();
        Err(NoSource { upstream, withdrawn, ..NoSource::of(why.trim()) })
    }
}
