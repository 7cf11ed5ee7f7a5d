//! How a member without data finds its cluster: by `--initial-cluster`, by DNS, by a discovery
//! service, or by asking the running cluster to which it was added. The data of any other member names
//! its cluster. Such a member asks others only after a recovery (`force`), or if it is the only voter:
//! at its first start (`founder`), and if its flags list other members (`listed`).

mod addresses;
pub(crate) mod ask;
mod force;
mod founder;
mod listed;
mod registry;
mod running;
mod srv;

use std::thread;
use std::time::Duration;

use anyhow::{anyhow, bail};
use etch_config::{Config, urls};
use etch_net::InitialCluster;
use etch_os::log_warn;
use etch_os::logging::Logger;
use etch_raft_node::Identity;
use etch_state::members::{Member, cluster_id};
use futures_util::future::join_all;

use self::addresses::{NameResolver, SystemResolver, resolver};
use self::ask::Peers;
pub use self::force::Removal;
pub use self::founder::SoleFounder;
pub use self::listed::{ListCheck, lists_others};

/// The timeout for asking the other initial members whether this member was bootstrapped before.
const BOOTSTRAP_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// Where this member's cluster comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    /// A new cluster of these members, ourselves among them.
    Founded {
        /// This member.
        us: Member,
        /// The other initial members.
        others: Vec<Member>,
    },
    /// A running cluster that has added us.
    Joined {
        /// The cluster id.
        cluster: u64,
        /// This member, with the id that the cluster gave it.
        us: Member,
        /// The other members, so that the transport can answer them before they are known from the log.
        others: Vec<Member>,
    },
}

/// Finds the cluster of a member without data. It blocks, with a discovery service until the cluster is complete.
///
/// # Errors
/// Why this member cannot start, mostly in etcd's words.
pub fn find_cluster(
    config: &Config,
    client: &etch_raft_transport::Client,
    log: &Logger,
) -> anyhow::Result<Origin> {
    block_on(|| find(config, client, &SystemResolver, log))
}

/// Whether the flags create a cluster in which this member has the ids `stored`. It blocks while
/// DNS is asked.
///
/// # Errors
/// The SRV records of `--discovery-srv` cannot be read.
pub fn may_create(config: &Config, stored: Identity, log: &Logger) -> anyhow::Result<bool> {
    let initial = match block_on(|| initial_cluster(config, &SystemResolver, log)) {
        Ok(initial) => initial,
        Err(_) if config.discovery.srv.is_empty() => return Ok(false),
        Err(error) => return Err(error),
    };
    let ours = founders(&initial, token(config)).and_then(|all| take_ours(all, &config.name));
    // A discovery service tells the other members only after a registration.
    let knows_others = config.discovery.endpoints.is_empty();
    Ok(ours.is_ok_and(|(us, others)| {
        us.id == stored.member && (!knows_others || founder_identity(&us, &others) == stored)
    }))
}

/// The ids of the member `us` in the cluster that it creates with the `others`.
pub fn founder_identity(us: &Member, others: &[Member]) -> Identity {
    let founders: Vec<Member> = others.iter().chain([us]).cloned().collect();
    Identity { member: us.id, cluster: cluster_id(&founders) }
}

/// Refuses a recovery if the members that it removes still have a quorum together with this member. It blocks while
/// they are asked.
///
/// # Errors
/// The text names those members.
pub fn check_no_quorum(
    config: &Config,
    client: &etch_raft_transport::Client,
    removal: &Removal<'_>,
    log: &Logger,
) -> anyhow::Result<()> {
    let inquiry = force::Inquiry { config, peers: client, names: &SystemResolver, removal };
    block_on(|| inquiry.check_no_quorum(log))
}

/// Whether to obey a `--force-new-cluster` that the previous start had too. It is obeyed on a copy at another peer URL,
/// and if the member's `partner` is silent. It blocks while the other members are asked.
///
/// # Errors
/// The request cannot be made.
pub fn may_force_again(
    config: &Config,
    client: &etch_raft_transport::Client,
    removal: &Removal<'_>,
    partner: Option<&Member>,
) -> anyhow::Result<bool> {
    let inquiry = force::Inquiry { config, peers: client, names: &SystemResolver, removal };
    block_on(async || Ok(inquiry.may_force_again(partner).await))
}

/// Refuses a member of a new or restored cluster that has had no leader yet, if a listed member serves alone. It
/// blocks while the listed members are asked.
///
/// # Errors
/// The text names that member.
pub fn check_none_alone(
    config: &Config,
    client: &etch_raft_transport::Client,
    log: &Logger,
) -> anyhow::Result<()> {
    block_on(async || {
        let Some(listed) = listed::read(config, &SystemResolver, log).await else { return Ok(()) };
        ask_others(config, &listed, client).await.iter().try_for_each(check_not_alone)
    })
}

/// Returns the answers of the other listed members. In a new cluster they usually do not answer yet.
async fn ask_others(
    config: &Config,
    initial: &InitialCluster,
    peers: &impl Peers,
) -> Vec<ask::RunningCluster> {
    let urls = initial.urls_of_others(&config.name);
    let ask = |url| ask::members(peers, url, BOOTSTRAP_CHECK_TIMEOUT);
    join_all(urls.chunks(1).map(ask)).await.into_iter().flatten().collect()
}

fn block_on<T: Send, F: Future<Output = anyhow::Result<T>>>(
    task: impl FnOnce() -> F + Send,
) -> anyhow::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|why| anyhow!("cannot start a runtime: {why}"))?;
    // The client pools connections per thread, and they die with this runtime. A thread of its own keeps a later
    // runtime from reusing them.
    thread::scope(|scope| {
        let search = scope.spawn(|| runtime.block_on(task()));
        search.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Returns the members that the flags or DNS list.
async fn initial_cluster(
    config: &Config,
    names: &impl NameResolver,
    log: &Logger,
) -> anyhow::Result<InitialCluster> {
    let discovery = &config.discovery;
    let found = if !discovery.endpoints.is_empty() {
        // The discovery service lists the other members after this member has registered.
        Ok(InitialCluster::of(&config.name, &config.initial_advertise_peer_urls))
    } else if !discovery.srv.is_empty() {
        srv::find(config, names, log).await
    } else {
        InitialCluster::parse(&config.initial_cluster).map_err(anyhow::Error::from)
    };
    found.map_err(|why| anyhow!("error setting up initial cluster: {why}"))
}

/// Returns the token from which the ids of a new cluster are derived.
fn token(config: &Config) -> &str {
    let discovery = &config.discovery;
    if discovery.endpoints.is_empty() { &config.initial_cluster_token } else { &discovery.token }
}

async fn find(
    config: &Config,
    peers: &impl Peers,
    names: &impl NameResolver,
    log: &Logger,
) -> anyhow::Result<Origin> {
    let initial = initial_cluster(config, names, log).await?;
    initial.urls_of(&config.name)?;
    if config.initial_cluster_state == "existing" {
        initial.check_urls_differ("initial")?;
        if !config.discovery.endpoints.is_empty() {
            bail!("discovery URL should not be set when joining existing initial cluster");
        }
        return running::join(config, &initial, peers, names, log).await;
    }
    config.check_may_create_cluster(false)?;
    let advertised = &config.initial_advertise_peer_urls;
    resolver(names, log).check_advertised(&initial, &config.name, advertised).await?;
    initial.check_urls_differ("initial")?;
    found_cluster(config, &initial, peers, log).await
}

/// Returns the initial members of a new cluster with their ids, sorted by name.
fn founders(initial: &InitialCluster, token: &str) -> anyhow::Result<Vec<Member>> {
    let mut founders: Vec<Member> = Vec::new();
    for (name, urls) in initial.iter() {
        let member = Member::new(name, &urls::strings(urls), token, None);
        if founders.iter().any(|known| known.id == member.id) {
            bail!("member exists with identical ID {:x}: {name}", member.id);
        }
        if member.id == 0 {
            bail!("cannot use 0 as member id");
        }
        founders.push(member);
    }
    Ok(founders)
}

/// Bootstraps a new cluster, unless one of its members reports that this member was in it before.
async fn found_cluster(
    config: &Config,
    initial: &InitialCluster,
    peers: &impl Peers,
    log: &Logger,
) -> anyhow::Result<Origin> {
    let discovery = &config.discovery;
    let discovers = !discovery.endpoints.is_empty();
    let token = token(config);
    let (us, others) = take_ours(founders(initial, token)?, &config.name)?;
    check_never_bootstrapped(config, initial, &us, &others, peers, log).await?;
    if !discovers {
        return Ok(Origin::Founded { us, others });
    }
    let found = registry::join(discovery, us.id, initial, log).await;
    let initial = found.map_err(|why| {
        let why = anyhow!("failed to join discovery cluster ({why})");
        log_warn!(
            log,
            "failed to bootstrap; discovery token was already used",
            "discovery-token" => discovery.token,
            "discovery-endpoints" => discovery.endpoints.iter().cloned().collect::<Vec<_>>(),
            "error" => why,
        );
        log_warn!(log, "do not reuse discovery token; generate a new one to bootstrap a cluster");
        why
    })?;
    initial.check_urls_differ("discovery")?;
    let (us, others) = take_ours(founders(&initial, token)?, &config.name)?;
    Ok(Origin::Founded { us, others })
}

fn take_ours(mut founders: Vec<Member>, name: &str) -> anyhow::Result<(Member, Vec<Member>)> {
    let at = founders.iter().position(|member| member.name == name);
    let at = at.ok_or_else(|| anyhow!("the initial cluster has no member {name:?}"))?;
    Ok((founders.remove(at), founders))
}

/// Fails if another member reports that this member has run in the cluster before. A member that
/// has lost its data must not vote again under its old id.
async fn check_never_bootstrapped(
    config: &Config,
    initial: &InitialCluster,
    us: &Member,
    others: &[Member],
    peers: &impl Peers,
    log: &Logger,
) -> anyhow::Result<()> {
    let answers = ask_others(config, initial, peers).await;
    let known = |running: &&ask::RunningCluster| {
        running.members.iter().any(|m| m.id == us.id && m.has_run())
    };
    if let Some(running) = answers.iter().find(known) {
        bail!(
            "member {:x} has already been bootstrapped: {} has it in cluster {:x}, and its data is not in \
             {}. Remove it from the cluster, add it again, and start it with --initial-cluster-state=existing",
            us.id,
            running.source_url,
            running.cluster,
            config.data_dir
        );
    }
    let cluster = founder_identity(us, others).cluster;
    answers.iter().try_for_each(|running| check_not_added(us, running))?;
    let mut of_our_cluster = answers.iter().filter(|running| running.cluster == cluster);
    of_our_cluster.try_for_each(|running| check_not_removed(us, running))?;
    let mut of_other_clusters = answers.iter().filter(|running| running.cluster != cluster);
    of_other_clusters.clone().try_for_each(check_not_alone)?;
    if let Some(running) = of_other_clusters.next() {
        log_warn!(
            log,
            "a member of --initial-cluster belongs to another cluster, and the two will refuse each other. \
             It has data of an older cluster or another --initial-cluster or --initial-cluster-token; or it \
             has added this member, which must then start with --initial-cluster-state=existing",
            "remote-peer-url" => running.source_url,
            "remote-cluster-id" => format!("{:x}", running.cluster),
            "local-cluster-id" => format!("{cluster:x}"),
            "initial-cluster" => initial.to_string(),
            "initial-cluster-token" => config.shown_cluster_token(),
        );
    }
    Ok(())
}

/// Fails if a listed member serves alone. It would go on serving beside the new cluster.
fn check_not_alone(running: &ask::RunningCluster) -> anyhow::Result<()> {
    if !matches!(&running.members[..], [only] if only.has_run()) {
        return Ok(());
    }
    Err(anyhow!(
        "the members of --initial-cluster would serve as separate clusters: {} already runs as the only member of \
         cluster {:x}, as after a start without settings, or a restore without --name and --initial-cluster. Stop that \
         member, and repeat its restore with those flags or give it a new data directory. To use the data of that member \
         instead, add this member there with `etchctl member add`",
        running.source_url,
        running.cluster
    ))
}

/// Fails if a running cluster has added this member with `MemberAdd`. An added member is matched by
/// peer URL: its id differs from the id derived from the flags, and it has no name until it has
/// run.
fn check_not_added(us: &Member, running: &ask::RunningCluster) -> anyhow::Result<()> {
    let is_us = |m: &&Member| m.peer_urls.iter().any(|url| us.peer_urls.contains(url));
    let Some(added) = running.members.iter().filter(is_us).find(|m| !m.is_started()) else {
        return Ok(());
    };
    Err(anyhow!(
        "--initial-cluster-state=existing is missing: {} has added the peer URL of this member to cluster {:x}, as \
         member {:x}",
        running.source_url,
        running.cluster,
        added.id
    ))
}

/// Fails if this member was removed: it was an initial member of the running cluster, and is no
/// longer listed.
fn check_not_removed(us: &Member, running: &ask::RunningCluster) -> anyhow::Result<()> {
    // A member list is incomplete until the bootstrap entries are applied. Members publish their
    // client URLs only after those entries.
    let is_complete = running.members.iter().any(Member::has_run);
    if !is_complete || running.members.iter().any(|member| member.id == us.id) {
        return Ok(());
    }
    Err(anyhow!(
        "the member has been permanently removed from the cluster: {} no longer has member {:x} in cluster {:x}. Add \
         it again, and start it with --initial-cluster-state=existing",
        running.source_url,
        us.id,
        running.cluster
    ))
}

#[cfg(test)]
mod tests;
