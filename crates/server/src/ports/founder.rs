//! Before a member bootstraps a cluster alone, it listens for a running cluster that already has it as a member. That
//! happens if it has lost its disk and its flags name only itself, as kubeadm writes them for the first member: it then
//! has its old ids, and would serve an empty store under them. Its flags name no member to ask, but the others keep
//! dialing it, with or without a leader. Callers with other ids are asked whether they have a leader. Not here: requests
//! that arrive later (`etch_member::cluster::outsider`).

use std::cell::RefCell;
use std::future::ready;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use bytes::Bytes;
use etch_config::{Config, Url};
use etch_member::cluster::outsider::Caller;
use etch_member::start::SoleFounder;
use etch_os::log_info;
use etch_os::logging::Logger;
use http::Request;
use tokio::sync::Notify;

use super::accept::Listener;
use super::early;

/// How long a starting member listens for requests that show it to be part of a running cluster, if all its
/// advertised peer URLs are local. Members of etch and etcd retry a refused connection every 100 ms.
const LOOPBACK_LISTEN_TIME: Duration = Duration::from_millis(300);
/// The time after which TCP first retransmits an unanswered SYN, and so the minimum listening time on a network. While
/// a machine is down its peers get no answer, and TCP backs off further. The peers redial one second after the election
/// timeout, so no pause between their attempts is longer than that timeout.
const SYN_RETRANSMIT_TIMEOUT: Duration = Duration::from_secs(1);
const LISTEN_MARGIN: Duration = Duration::from_millis(500);
/// The maximum number of callers that are asked for their leader.
const CALLERS_MAX: usize = 16;

/// Listens for a request that shows this member to be part of a running cluster. Requests get status 503 meanwhile.
/// An empty member with `--unsafe-no-fsync` does not listen, because it is a test server, which should start at once.
///
/// # Errors
/// Such a request arrived, or the peer URL belongs to a cluster with a leader.
pub fn check_not_called(
    config: &Config,
    us: &SoleFounder,
    listeners: &[Arc<Listener>],
    log: &Logger,
) -> anyhow::Result<()> {
    if us.is_empty && config.unsafe_no_fsync {
        return Ok(());
    }
    let Some(time) = listening_time(config) else { return Ok(()) };
    log_info!(log, "listening for members of an existing cluster before starting a new one", "timeout" => time);
    let callers = RefCell::new(Vec::new());
    let known = RefCell::new(None);
    let is_known = Notify::new();
    let handler = |request: Request<Bytes>| {
        let mut callers = callers.borrow_mut();
        match Caller::of(request.headers(), us.identity.member) {
            Some(caller) if us.is_known_to(&caller, config) => {
                known.replace(Some(caller));
                is_known.notify_one();
            }
            Some(caller) if callers.len() < CALLERS_MAX && !callers.contains(&caller) => {
                callers.push(caller);
            }
            _ => {}
        }
        ready(None)
    };
    let check = async {
        if tokio::time::timeout(time, is_known.notified()).await.is_ok() {
            return Ok(());
        }
        us.check_url_is_free(config, &callers.take(), log).await
    };
    let checked = early::serve_during(check, listeners, log, handler)?;
    let Some(caller) = known.take() else { return checked };
    Err(anyhow!(
        "member {:x} has already been bootstrapped: {caller} has it in cluster {:x}, and its data is not in {}. \
         Remove it from the cluster, add it again, and start it on an empty directory with \
         --initial-cluster-state=existing. To begin a new cluster instead, stop the old members first",
        us.identity.member,
        caller.cluster,
        config.data_dir
    ))
}

/// The longest pause between two connection attempts of another member; `None` if no member can know the port.
pub fn listening_time(config: &Config) -> Option<Duration> {
    let is_random =
        |url: &Url| !url.is_unix() && url.split_host().is_some_and(|(_, port)| port == "0");
    if config.listen_peer_urls.iter().all(is_random) {
        return None;
    }
    let is_loopback =
        |host: &str| host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
    let is_local =
        |url: &Url| url.is_unix() || url.split_host().is_some_and(|(host, _)| is_loopback(host));
    Some(if config.initial_advertise_peer_urls.iter().all(is_local) {
        LOOPBACK_LISTEN_TIME
    } else {
        Duration::from_millis(config.election_timeout).max(SYN_RETRANSMIT_TIMEOUT) + LISTEN_MARGIN
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use etch_config::urls::parse_list;

    #[test]
    fn the_listening_time_depends_on_the_peer_urls() {
        for (listen, advertise, election_timeout, ms) in [
            ("http://127.0.0.1:0", "http://10.0.0.1:2380", 1000, None),
            ("http://localhost:2380", "http://localhost:2380", 5000, Some(300)),
            ("http://[::1]:2380", "http://[::1]:2380", 1000, Some(300)),
            ("http://0.0.0.0:2380", "http://127.0.0.1:2380,http://a:2380", 100, Some(1500)),
            ("http://0.0.0.0:2380", "http://10.0.0.1:2380", 5000, Some(5500)),
        ] {
            let config = Config {
                listen_peer_urls: parse_list(listen).expect("URLs"),
                initial_advertise_peer_urls: parse_list(advertise).expect("URLs"),
                election_timeout,
                ..Config::default()
            };
            assert_eq!(listening_time(&config), ms.map(Duration::from_millis), "{advertise}");
        }
    }
}
