//! The membership RPCs of a process that joins automatically. The process is an ordinary client of
//! the voters, so both etcd and etch check its permissions and the quorum.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use etch_api::pb::etcdserverpb as pb;
use etch_client::{Client, Error, Route};
use etch_cluster::{Added, CallError, ProbeResult, Roster, Row};
use etch_config::{Config, Url};
use etch_os::logging::Logger;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::failure::{explain, is_of_one_member, is_wrong_password, slow_login};
use super::{Credentials, probe};
use crate::join::ask;

/// The shortest timeout for connecting and logging in.
const MIN_DIAL_TIMEOUT: Duration = Duration::from_secs(3);
const SLOW_LOGINS_MAX: u32 = 3;
/// How long a voter has to answer `MemberList` before the next is asked too.
const HEDGE_DELAY: Duration = Duration::from_millis(500);
/// How long a connection and its login are reused. An idle cluster keeps no such connections open.
const CONNECTION_LIFETIME: Duration = Duration::from_secs(60);
/// The pause before a refused password is tried again, since each attempt costs a voter a bcrypt hash.
const LOGIN_BACKOFF: Duration = Duration::from_secs(5);

/// The client of the voters' client ports. Each call has a timeout.
pub struct Calls {
    config: Config,
    log: Logger,
    credentials: Arc<Credentials>,
    cache: Mutex<Cache>,
}

#[derive(Default)]
struct Cache {
    /// The clients, by the id and the client URLs of their member.
    clients: BTreeMap<(u64, Vec<String>), Weak<Client>>,
    /// The member that has last answered. It is asked first.
    preferred: u64,
    /// The password that was last refused, the time until which it is not tried again, and the error.
    refused: Option<(Option<String>, Instant, Error)>,
    /// How many times the login timeout has been doubled. A slow voter keeps hashing passwords for
    /// logins that have timed out.
    slow_logins: u32,
}

impl Calls {
    /// Creates a client, which connects at the first call.
    pub fn new(config: &Config, log: &Logger, credentials: &Arc<Credentials>) -> Self {
        let credentials = Arc::clone(credentials);
        Self { config: config.clone(), log: log.clone(), credentials, cache: Mutex::default() }
    }

    /// A linearizable `MemberList`, from the first of the voters `via` that answers.
    pub async fn members(&self, via: &[Row]) -> Result<Roster, CallError> {
        let voters = self.in_order(via);
        let ask = |(place, voter)| async move {
            if place > 0 {
                sleep(HEDGE_DELAY * place).await;
            }
            (voter, self.call(voter, async |client| client.member_list().await).await)
        };
        let mut answers: FuturesUnordered<_> = (0..).zip(voters).map(ask).collect();
        let mut errors = Vec::new();
        while let Some((voter, answer)) = answers.next().await {
            match answer {
                Ok(list) => {
                    let cluster = list.header.unwrap_or_default().cluster_id;
                    return Ok(Roster { cluster, members: rows(list.members) });
                }
                // All voters have the same users, so the other voters would refuse the password
                // too.
                Err(error) if is_wrong_password(&error) => {
                    return Err(self.explain(&error, voter));
                }
                Err(error) => errors.push((voter.id, self.explain(&error, voter))),
            }
        }
        // Sort the errors, so that the reported error does not depend on timing.
        errors.sort_by_key(|(id, error)| (!matches!(error, CallError::Denied(_)), *id));
        Err(errors.into_iter().next().map_or_else(no_voter, |(_, error)| error))
    }

    /// Removes the member `id` by sending `MemberRemove` to one of the voters in `via`.
    pub async fn remove(&self, via: &[Row], id: u64) -> Result<(), CallError> {
        let mut voters = self.in_order(via);
        // Ask the member that is being removed last, because it may stop before it answers.
        voters.sort_by_key(|voter| voter.id == id);
        self.change(&voters, async |client| client.member_remove(id).await).await.map(drop)
    }

    /// `MemberAdd` of a learner at `url`, through one of the voters `via`. Their versions are checked first, so that a
    /// member that could not start is never added.
    pub async fn add(
        &self,
        peers: &etch_raft_transport::Client,
        via: &[Row],
        url: &str,
    ) -> Result<Added, CallError> {
        let compatible = ask::check_versions(peers, via, self.dial_timeout(), &self.log);
        compatible.await.map_err(|why| CallError::Other(why.to_string()))?;
        let add = async |client: &Client| client.member_add_as_learner([url]).await;
        let added = self.change(&self.in_order(via), add).await?;
        let us = rows(added.member).pop();
        let us = us.ok_or_else(|| CallError::Other("the answer names no member".to_owned()))?;
        let mut others = rows(added.members);
        others.retain(|other| other.id != us.id);
        Ok(Added { cluster: added.header.unwrap_or_default().cluster_id, us, others })
    }

    /// Promotes the learner `id` by sending `MemberPromote` directly to `leader`. A follower would forward
    /// the request to the leader's peer port, where a user who is authenticated by certificate has no token.
    pub async fn promote(&self, leader: &Row, id: u64) -> Result<(), CallError> {
        let voters = self.in_order(std::slice::from_ref(leader));
        self.change(&voters, async |client| client.member_promote(id).await).await.map(drop)
    }

    /// Tests on new connections whether each of the voters `via` would accept this process's
    /// membership RPCs. It changes nothing.
    pub async fn test(
        &self,
        peers: &etch_raft_transport::Client,
        via: &[Row],
        has_auth: bool,
    ) -> Result<(), CallError> {
        self.credentials.check().await.map_err(|e| CallError::Denied(e.to_string()))?;
        self.cache.lock().refused = None;
        for voter in self.in_order(via) {
            let needs_root = has_auth && !self.is_trusted_by(peers, voter).await?;
            let asked = async {
                let client = self.connect(voter).await?;
                match needs_root {
                    // `RoleList` needs the root role, as a membership change does.
                    true => client.role_list().await.map(|answer| answer.header),
                    false => client.member_list().await.map(|answer| answer.header),
                }
            };
            let header = asked.await.map_err(|error| self.explain(&error, voter))?;
            // If the voter has several client URLs, one may be a load balancer that leads to
            // another member.
            if voter.client_urls.len() == 1
                && header.is_some_and(|header| header.member_id != voter.id)
            {
                let why = format!("the client URL of {} leads to another member", voter.name);
                return Err(CallError::Denied(why));
            }
        }
        Ok(())
    }

    /// Whether `voter` lets this process change the membership without a user. The peer port of such a
    /// voter accepts only a member's certificate, so its answer also shows that this process has one.
    async fn is_trusted_by(
        &self,
        peers: &etch_raft_transport::Client,
        voter: &Row,
    ) -> Result<bool, CallError> {
        if !self.config.joins_by_peer_certificate() {
            return Ok(false);
        }
        let answers = probe(peers, &voter.peer_urls, &self.config).await;
        match answers.iter().find(|answer| !matches!(answer, ProbeResult::Silent(_))) {
            Some(answer) => {
                Ok(answer.status().is_some_and(|it| it.checks.trusts_member_certificates))
            }
            None => Err(CallError::Other(format!("cannot reach the peer port of {}", voter.name))),
        }
    }

    /// Whether the last credential test has failed because of a wrong password.
    pub fn is_password_refused(&self) -> bool {
        self.cache.lock().refused.is_some()
    }

    /// Sends a membership change to each voter in turn. Stops as soon as a voter may have proposed
    /// the change.
    async fn change<T>(
        &self,
        voters: &[&Row],
        call: impl AsyncFn(&Client) -> Result<T, Error>,
    ) -> Result<T, CallError> {
        let mut first = None;
        for voter in voters {
            match self.call(voter, &call).await {
                Ok(answer) => return Ok(answer),
                Err(error) if is_of_one_member(&error) => {
                    first.get_or_insert_with(|| self.explain(&error, voter));
                }
                Err(error) => return Err(self.explain(&error, voter)),
            }
        }
        Err(first.unwrap_or_else(no_voter))
    }

    /// The voters that have a client port, the preferred one first.
    fn in_order<'r>(&self, via: &'r [Row]) -> Vec<&'r Row> {
        let serves = |row: &&Row| !row.is_learner && !row.client_urls.is_empty();
        let mut voters: Vec<&Row> = via.iter().filter(serves).collect();
        let preferred = self.cache.lock().preferred;
        voters.sort_by_key(|voter| voter.id != preferred);
        voters
    }

    async fn call<T>(
        &self,
        voter: &Row,
        call: impl AsyncFn(&Client) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let client = self.client(voter).await?;
        let answer = call(&client).await;
        match &answer {
            Ok(_) => self.cache.lock().preferred = voter.id,
            Err(error) if self.needs_new_login(error, voter) => client.close(),
            Err(_) => {}
        }
        answer
    }

    /// Whether the password, the users or the cluster may have changed since the login.
    fn needs_new_login(&self, error: &Error, voter: &Row) -> bool {
        matches!(error, Error::ClusterMismatch { .. })
            || (!self.config.auto_join.password_file.is_empty()
                && matches!(self.explain(error, voter), CallError::Denied(_)))
    }

    async fn client(&self, voter: &Row) -> Result<Arc<Client>, Error> {
        let key = (voter.id, voter.client_urls.clone());
        let known = self.cache.lock().clients.get(&key).and_then(Weak::upgrade);
        if let Some(client) = known.filter(|client| !client.is_closed()) {
            return Ok(client);
        }
        let client = Arc::new(self.connect(voter).await?);
        let mut cache = self.cache.lock();
        cache.clients.retain(|_, client| client.strong_count() > 0);
        cache.clients.insert(key, Arc::downgrade(&client));
        let kept = Arc::clone(&client);
        tokio::spawn(async move {
            sleep(CONNECTION_LIFETIME).await;
            drop(kept);
        });
        Ok(client)
    }

    async fn connect(&self, voter: &Row) -> Result<Client, Error> {
        let password = self.credentials.password().await;
        let password = password.map_err(|e| Error::Invalid(e.to_string()))?;
        if let Some((refused, until, error)) = &self.cache.lock().refused
            && *refused == password
            && Instant::now() < *until
        {
            return Err(error.clone());
        }
        let client = self.log_in(voter, password.as_deref()).await;
        let mut cache = self.cache.lock();
        match &client {
            Ok(_) => cache.refused = None,
            Err(error) if is_wrong_password(error) => {
                cache.refused = Some((password, Instant::now() + LOGIN_BACKOFF, error.clone()));
            }
            // A voter delays the logins from an address that has sent wrong passwords, so a timeout does
            // not show a lost quorum.
            Err(Error::Deadline { sent: true }) if password.is_some() => {
                return Err(match &cache.refused {
                    Some((refused, _, error)) if *refused == password => error.clone(),
                    _ => slow_login(&self.config.auto_join),
                });
            }
            Err(_) => {}
        }
        client
    }

    async fn log_in(&self, voter: &Row, password: Option<&str>) -> Result<Client, Error> {
        let began = Instant::now();
        let slow_logins = self.cache.lock().slow_logins;
        let mut config = etch_client::Config::new(&voter.client_urls)
            .dial_timeout(self.dial_timeout() * (1 << slow_logins))
            .require_leader(true)
            // Few retries are needed, because the auto-join loop repeats the call in its next
            // round.
            .max_unary_retries(2);
        if voter.client_urls.iter().any(|url| Url::parse(url).is_ok_and(|url| url.is_tls())) {
            config = config.tls(self.credentials.tls.settings.clone());
        }
        if let Some(password) = password {
            config = config.user("root", password);
        }
        let client = Client::connect_internal(config, Route::Direct).await;
        self.cache.lock().slow_logins = match &client {
            Err(Error::Deadline { sent: true }) => SLOW_LOGINS_MAX.min(slow_logins + 1),
            _ if began.elapsed() < self.dial_timeout() => 0,
            _ => slow_logins,
        };
        Ok(client?.with_timeout(Duration::from_millis(self.config.request_timeout_ms())))
    }

    fn dial_timeout(&self) -> Duration {
        Duration::from_millis(self.config.election_timeout).max(MIN_DIAL_TIMEOUT)
    }

    fn explain(&self, error: &Error, voter: &Row) -> CallError {
        explain(error, &voter.name, &self.config.auto_join)
    }
}

fn no_voter() -> CallError {
    CallError::Other("no voter has a client URL".to_owned())
}

fn rows(members: impl IntoIterator<Item = pb::Member>) -> Vec<Row> {
    let row = |member: pb::Member| Row {
        id: member.id,
        peer_urls: member.peer_ur_ls,
        is_learner: member.is_learner,
        name: member.name,
        client_urls: member.client_ur_ls,
    };
    members.into_iter().map(row).collect()
}
