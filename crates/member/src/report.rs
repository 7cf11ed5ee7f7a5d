//! What a start logs about the data directory: what recovery has found and changed, and where the flags contradict
//! the stored members. Not here: recovery (`etch_node`).

use etch_config::{Config, Url, urls};
use etch_host::logging::Logger;
use etch_host::{log_info, log_warn};
use etch_node::Recovered;
use etch_state::members::Member as MemberRow;

use crate::Member;
use crate::threads::notes::{self, log_membership};

pub fn recovered(recovered: &Recovered, log: &Logger) {
    if let Some(torn) = &recovered.torn {
        log_warn!(
            log,
            "repaired WAL: cut a torn tail",
            "path" => torn.path.display().to_string(),
            "offset" => torn.offset,
            "what" => torn.what,
        );
    }
    for (member, why) in &recovered.corrected {
        notes::member_corrected(log, *member, *why);
    }
    stored_members(recovered, log);
    forced(recovered, log);
    log_info!(
        log,
        if recovered.is_new { "starting local member" } else { "restarting local member" },
        "local-member-id" => format!("{:x}", recovered.identity.member),
        "cluster-id" => format!("{:x}", recovered.identity.cluster),
        "applied-index" => recovered.member.state.index(),
        "snapshot-index" => recovered.member.snapshot_index,
        "revision" => recovered.member.state.store().revision(),
    );
}

fn stored_members(recovered: &Recovered, log: &Logger) {
    let members = recovered.member.state.members();
    for member in members.iter() {
        log_membership!(
            log,
            recovered.identity,
            "recovered/added member from store",
            "recovered-remote-peer-id" => format!("{:x}", member.id),
            "recovered-remote-peer-urls" => member.peer_urls,
            "recovered-remote-peer-is-learner" => member.is_learner,
        );
    }
    if let Some(version) = members.version().map(notes::minor) {
        log_info!(log, "enabled capabilities for version", "cluster-version" => version);
        log_info!(log, "set cluster version from store", "cluster-version" => version);
    }
}

fn forced(recovered: &Recovered, log: &Logger) {
    let Some(forced) = &recovered.forced else { return };
    log_info!(
        log,
        "forcing restart member",
        "cluster-id" => format!("{:x}", recovered.identity.cluster),
        "local-member-id" => format!("{:x}", recovered.identity.member),
        "wal-commit-index" => forced.wal_commit,
        "commit-index" => forced.commit,
        "kept-uncommitted-entries" => forced.uncommitted,
    );
    if forced.removed.is_empty() {
        return;
    }
    let members = recovered.member.state.members();
    // A member whose addition is only in the log is not in the table yet.
    let name = |id: &u64| match members.get(*id) {
        Some(member) => format!("{id:x} ({})", listed(member)),
        None => format!("{id:x}"),
    };
    log_warn!(
        log,
        "--force-new-cluster removes all other members; those that still run will stop. Take the flag out before \
         the next start, or it also removes the members that are added until then",
        "removed-members" => forced.removed.iter().map(name).collect::<Vec<_>>(),
    );
}

/// A member as `--initial-cluster` has it.
fn listed(member: &MemberRow) -> String {
    let pairs = member.peer_urls.iter().map(|url| format!("{}={url}", member.name));
    pairs.collect::<Vec<_>>().join(",")
}

/// Warns where the flags describe another cluster than the stored members do, as after a restore with other flags.
/// To be called once the member has caught up.
pub fn ignored_flags(config: &Config, member: &Member) {
    let stored: Vec<MemberRow> = member.members().iter().cloned().collect();
    if !flags_differ(config, member.identity.member, &stored) {
        return;
    }
    log_warn!(
        member.log,
        "the members in the data directory differ from the flags, which count only at the first start. After a \
         restore, repeat it with this --name, --initial-cluster and --initial-advertise-peer-urls; to change a peer \
         URL, use `member update`",
        "stored-members" => stored.iter().map(listed).collect::<Vec<_>>().join(","),
        "initial-cluster" => config.initial_cluster,
        "initial-advertise-peer-urls" => urls::strings(&config.initial_advertise_peer_urls),
    );
}

/// Stored members that the flags lack are no difference: they were added later.
fn flags_differ(config: &Config, us: u64, stored: &[MemberRow]) -> bool {
    let advertised = &config.initial_advertise_peer_urls;
    // The flags are not needed for a restart, and may have been left out.
    if *advertised == Config::default().initial_advertise_peer_urls {
        return false;
    }
    let has = |member: &MemberRow, url: &Url| member.peer_urls.contains(&url.to_string());
    let is_ours = |url: &Url| stored.iter().any(|member| member.id == us && has(member, url));
    let pairs = config.initial_cluster.split(',').filter_map(|pair| pair.trim().split_once('='));
    let mut others = pairs.filter(|(name, _)| *name != config.name && *name != "default");
    let is_missing = |(_, url): (&str, &str)| {
        Url::parse(url).is_ok_and(|url| !stored.iter().any(|member| has(member, &url)))
    };
    !advertised.iter().all(is_ours) || others.any(is_missing)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_differ_if_they_name_a_peer_url_that_is_not_stored() {
        let row =
            |id, url: &str| MemberRow { id, peer_urls: vec![url.into()], ..Default::default() };
        let stored = [row(1, "http://a:1"), row(2, "http://b:1")];
        for (advertised, cluster, differ) in [
            ("http://a:1", "a=http://a:1,b=http://b:1", false),
            ("http://a:1", "a=http://a:1", false),
            ("http://a:1", "default=http://localhost:2380", false),
            ("http://localhost:2380", "a=http://localhost:2380", false),
            ("http://a:1", "a=http://a:1,b=http://b:1,c=http://c:1", true),
            ("http://a:2", "a=http://a:2,b=http://b:1", true),
            ("http://b:1", "a=http://b:1", true),
        ] {
            let config = Config {
                name: "a".into(),
                initial_cluster: cluster.into(),
                initial_advertise_peer_urls: urls::parse_list(advertised).expect("a URL"),
                ..Config::default()
            };
            assert_eq!(flags_differ(&config, 1, &stored), differ, "{advertised} {cluster}");
        }
    }
}
