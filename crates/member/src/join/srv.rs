//! The first members from DNS: the SRV records of `etcd-server-ssl` and `etcd-server`.

use std::net::SocketAddr;

use anyhow::anyhow;
use etch_config::{Config, Url, urls};
use etch_net::InitialCluster;
use etch_os::logging::Logger;
use etch_os::{log_info, log_warn};

use super::addresses::NameResolver;

/// The cluster that `--discovery-srv` names. Records have no names of members: the record that
/// resolves to an advertised peer URL gets this member's name, and the other records are numbered.
pub(super) async fn find(
    config: &Config,
    names: &impl NameResolver,
    log: &Logger,
) -> anyhow::Result<InitialCluster> {
    let discovery = &config.discovery;
    let mut found = Vec::new();
    let mut wrong = Vec::new();
    for (scheme, service) in etch_net::service_names("server", &discovery.srv_name) {
        let part = records(config, scheme, &service, names).await;
        let part =
            part.map_err(|why| format!("error querying DNS SRV records for _{service} {why}"));
        log_info!(
            log,
            &format!("get cluster for {service} SRV"),
            "service-scheme" => scheme,
            "service-name" => service,
            "server-name" => config.name,
            "discovery-srv" => discovery.srv,
            "advertise-peer-urls" => urls::strings(&config.initial_advertise_peer_urls),
            "found-cluster" => part.clone().unwrap_or_default(),
            "error" => part.as_ref().err().map_or("", String::as_str),
        );
        match part {
            Ok(part) => found.extend(part),
            Err(why) => wrong.push(why),
        }
    }
    let wrong = wrong.join("\n");
    if !wrong.is_empty() {
        log_warn!(log, "failed to resolve during SRV discovery", "error" => wrong);
    }
    for node in &found {
        log_info!(log, "got bootstrap from DNS for etcd-server", "node" => node);
    }
    let cluster = InitialCluster::parse(&found.join(","))?;
    match (found.is_empty(), cluster.has(&config.name)) {
        (true, _) if !wrong.is_empty() => Err(anyhow!(wrong)),
        (_, true) => Ok(cluster),
        (_, false) => Err(anyhow!(
            "cannot find local etcd member {:?} in SRV records: {} lead to no address of \
             --initial-advertise-peer-urls={}",
            config.name,
            if found.is_empty() { "they".to_owned() } else { cluster.to_string() },
            urls::join(&config.initial_advertise_peer_urls)
        )),
    }
}

/// Returns the SRV records of one service as `name=url`. A record that does not resolve is skipped,
/// and its error is returned only if no record is left.
async fn records(
    config: &Config,
    scheme: &str,
    service: &str,
    names: &impl NameResolver,
) -> anyhow::Result<Vec<String>> {
    let mut ours: Vec<(SocketAddr, &Url)> = Vec::new();
    for url in &config.initial_advertise_peer_urls {
        ours.push((resolve(url, names).await?, url));
    }
    let mut records = names.services(service, &config.discovery.srv).await?;
    // Sort, so that a member gets the same number on all members and in both SRV services.
    records.sort_by(|a, b| (&a.host, a.port).cmp(&(&b.host, b.port)));
    let mut out = Vec::new();
    let mut wrong = None;
    let mut number = 0;
    for record in &records {
        let address = match names.address(&record.host, record.port).await {
            Ok(address) => address,
            Err(why) => {
                wrong = Some(why);
                continue;
            }
        };
        let url = format!("{scheme}://{}:{}", record.host_without_dot(), record.port);
        match ours.iter().find(|(known, _)| *known == address) {
            Some((_, own)) if own.scheme != scheme => {
                wrong = Some(anyhow!(
                    "bootstrap at {url} from DNS for {service} has scheme mismatch with expected peer {own}"
                ));
            }
            Some(_) => out.push(format!("{}={url}", config.name)),
            None => {
                out.push(format!("{number}={url}"));
                number += 1;
            }
        }
    }
    match wrong {
        Some(why) if out.is_empty() => Err(why),
        _ => Ok(out),
    }
}

async fn resolve(url: &Url, names: &impl NameResolver) -> anyhow::Result<SocketAddr> {
    let host = url.split_host().filter(|_| !url.is_unix());
    let (host, port) = host.ok_or_else(|| anyhow!("{url} is no address that DNS could name"))?;
    let port = port.parse().map_err(|why| anyhow!("port of {url}: {why}"))?;
    names.address(host, port).await
}
