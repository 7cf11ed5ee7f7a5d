//! What a start logs about the data directory: what recovery has found and changed, and where the
//! flags contradict the stored members.

use std::fs;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use etch_config::{Config, Url, urls};
use etch_disk::fs::Disk;
use etch_os::logging::Logger;
use etch_os::{log_info, log_warn};
use etch_raft_node::{Recovered, Recovery};
use etch_state::members::{Member as MemberRow, Members};

use crate::Member;
use crate::peers::v2_content;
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
    if recovered.has_v2_content {
        v2_content::warn(log, "the data directory");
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

/// Warns before a member starts without data beside the directory that was probably meant.
pub fn data_nearby(config: &Config, recovery: &Recovery, disk: &dyn Disk, log: &Logger) {
    for (dir, _) in &recovery.meant_dirs {
        if let Err(error) = disk.exists(&dir.join("member")) {
            log_warn!(
                log,
                "--data-dir has no data, and a directory that may have the data cannot be read",
                "unreadable-dir" => dir.display().to_string(),
                "error" => error.to_string(),
            );
        }
    }
    let mut found = recovery.data_elsewhere(disk);
    if config.has_default_data_dir() {
        // The member may have had another name. Several members can share a working directory, so
        // this is no reason to refuse.
        let beside = etch_raft_node::data_nearby(disk, Path::new("."));
        found.extend(beside.into_iter().filter(|dir| {
            dir.extension().is_some_and(|end| end == "etcd") && !dir.ends_with(&config.data_dir)
        }));
    }
    if found.is_empty() {
        return;
    }
    log_warn!(
        log,
        "--data-dir has no data, but another directory has. To use that data, stop this member and set \
         --data-dir to that directory",
        "data-dir" => config.data_dir,
        "found-data-dirs" => found.iter().map(|dir| dir.display().to_string()).collect::<Vec<_>>(),
    );
}

/// Explains why a member whose flags ask for a new cluster does not create one.
pub fn waits_to_join(wal_dir: &Path, log: &Logger) {
    log_warn!(
        log,
        "the WAL has no entries yet, and belongs to another cluster than the flags would create; waiting for the \
         leader of that cluster. To create a new cluster instead, start on an empty data directory",
        "wal-dir" => wal_dir.display().to_string(),
    );
}

/// Warns in etcd's words if other users have access to `snap_dir`, `member` or the data directory.
pub fn wide_permissions(snap_dir: &Path, log: &Logger) {
    for dir in snap_dir.ancestors().take(3) {
        // Lossy: the recovery creates a missing directory, and reports other errors.
        let Ok(metadata) = fs::metadata(dir) else { continue };
        if metadata.is_dir() && metadata.mode() & 0o077 != 0 {
            let error = format!(
                "directory {} exist, but the permission is \"{}\". The recommended permission is \"-rwx------\" to \
                 prevent possible unprivileged access to the data",
                etch_gotext::quote(dir.as_os_str().as_encoded_bytes()),
                directory_mode(metadata.mode()),
            );
            log_warn!(log, "check file permission", "error" => error);
        }
    }
}

/// Formats the mode of a directory as Go does.
fn directory_mode(mode: u32) -> String {
    let special = "ugt".chars().zip([0o4000, 0o2000, 0o1000]).filter(|(_, bit)| mode & bit != 0);
    let permissions = "rwxrwxrwx".chars().enumerate();
    let mut text = String::from("d");
    text.extend(special.map(|(letter, _)| letter));
    text.extend(
        permissions.map(|(at, letter)| if mode & (0o400 >> at) == 0 { '-' } else { letter }),
    );
    text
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
    let name = |member: &MemberRow| format!("{:x} ({})", member.id, member.listed());
    log_warn!(
        log,
        "--force-new-cluster removes all other members; those that still run will stop",
        "removed-members" => forced.removed.iter().map(name).collect::<Vec<_>>(),
    );
}

/// Explains why `--force-new-cluster` has no effect.
pub fn force_ignored(log: &Logger) {
    log_warn!(
        log,
        "--force-new-cluster is ignored, because the previous start had the flag too, and the other members may \
         still run or have newer writes. Remove the flag from the settings. To recover from a lost quorum again, stop this member and run `etchutl recover`",
    );
}

/// Warns where the flags describe another cluster than the stored members do, as after a restore with other flags.
/// To be called once the member has caught up, or has failed to.
pub fn ignored_flags(config: &Config, member: &Member) {
    let stored = member.members().clone();
    if !flags_differ(config, member.identity.member, &stored) {
        return;
    }
    log_warn!(
        member.log,
        "the members in the data directory differ from the flags, which count only at the first start. After a \
         restore, repeat it with this --name, --initial-cluster and --initial-advertise-peer-urls; to change a peer \
         URL, use `member update`",
        "stored-members" => stored.iter().map(MemberRow::listed).collect::<Vec<_>>().join(","),
        "initial-cluster" => config.initial_cluster,
        "initial-advertise-peer-urls" => urls::strings(&config.initial_advertise_peer_urls),
    );
}

/// Whether this member advertises a URL that is not stored, or `--initial-cluster` has a member that the cluster has
/// never had. The list is not expected to follow additions, removals and updates of other members.
fn flags_differ(config: &Config, us: u64, stored: &Members) -> bool {
    // With auto-join, the configured list is expected to differ from the stored members while
    // members join and leave.
    if config.mode().joins_by_itself() {
        return false;
    }
    let advertised = &config.initial_advertise_peer_urls;
    // The flags are not needed for a restart, and may have been left out.
    if !has_peer_url(config) {
        return false;
    }
    // A member that has joined is in its table only after it has caught up.
    let Some(ours) = stored.get(us) else { return false };
    let listed: Vec<(&str, Url)> = etch_net::ListEntry::split(&config.initial_cluster)
        .filter_map(|entry| Some((entry.name, Url::parse(entry.url).ok()?)))
        .collect();
    // A first start stores the URL from `--initial-cluster` or from SRV discovery, if it resolves
    // to the advertised one.
    let is_from_flags = |url: &Url| {
        !config.discovery.srv.is_empty() || listed.iter().any(|(_, known)| known == url)
    };
    let is_stored = |url: &Url| {
        let mut own = ours.peer_urls.iter().filter_map(|own| Url::parse(own).ok());
        own.any(|own| own == *url || (is_from_flags(&own) && may_resolve_alike(&own, url)))
    };
    let is_unknown = |(name, url): &(&str, Url)| {
        let is_it = |m: &MemberRow| m.name == *name || m.peer_urls.contains(&url.to_string());
        *name != config.name && *name != "default" && !stored.iter().any(is_it)
    };
    // Only the id of a removed member is stored, so any unknown entry in the list may be a removed
    // member.
    let has_removed = stored.removed().next().is_some();
    !advertised.iter().all(is_stored) || (!has_removed && listed.iter().any(is_unknown))
}

/// Whether the settings give a peer URL other than the default.
fn has_peer_url(config: &Config) -> bool {
    config.initial_advertise_peer_urls != Config::default().initial_advertise_peer_urls
}

/// Whether other members may reach this process at one of the `stored` peer URLs. If not, the process runs on a copy of
/// another member's data.
pub fn may_run_at(config: &Config, stored: &[String]) -> bool {
    let is_wildcard = |host: &str| host.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified());
    let is_ours = |url: Url| {
        // A first start stores the URL from the list, if that URL resolves to the advertised one.
        let is_listed = !config.discovery.srv.is_empty()
            || etch_net::ListEntry::split(&config.initial_cluster)
                .any(|entry| Url::parse(entry.url).is_ok_and(|listed| listed == url));
        let is_advertised =
            |own: &Url| own.host == url.host || (is_listed && may_resolve_alike(own, &url));
        // A restart needs no advertised URL. A copy on another machine may listen on all addresses too.
        let is_bound = |own: &Url| {
            let hosts = own.split_host().zip(url.split_host());
            let covers = hosts.is_some_and(|(own, url)| is_wildcard(own.0) && own.1 == url.1);
            let may_be_named = hosts.is_some_and(|(own, _)| own.0.parse::<IpAddr>().is_ok())
                && may_resolve_alike(own, &url);
            own.host == url.host || ((covers || may_be_named) && !has_peer_url(config))
        };
        config.initial_advertise_peer_urls.iter().any(is_advertised)
            || config.listen_peer_urls.iter().any(is_bound)
    };
    stored.iter().filter_map(|url| Url::parse(url).ok()).any(is_ours)
}

/// Whether two URLs differ only in that one has a host name and the other an address.
pub(crate) fn may_resolve_alike(a: &Url, b: &Url) -> bool {
    let is_address = |host: &str| host.parse::<IpAddr>().is_ok();
    a.split_host().zip(b.split_host()).is_some_and(|((a_host, a_port), (b_host, b_port))| {
        (&a.scheme, a_port) == (&b.scheme, b_port) && is_address(a_host) != is_address(b_host)
    })
}

#[cfg(test)]
mod tests {
    use etch_disk::backend::Batch;
    use etch_state::configuration::Difference;

    use super::*;

    fn stored() -> Members {
        let row = |id, name: &str| MemberRow {
            id,
            name: name.into(),
            peer_urls: vec![format!("http://{name}:1")],
            ..Default::default()
        };
        [row(1, "a"), row(2, "b")].into_iter().collect()
    }

    fn flags(advertised: &str, cluster: &str) -> Config {
        Config {
            name: "a".into(),
            initial_cluster: cluster.into(),
            initial_advertise_peer_urls: urls::parse_list(advertised).expect("a URL"),
            ..Config::default()
        }
    }

    #[test]
    fn flags_differ_if_they_name_a_peer_url_that_is_not_stored() {
        for (advertised, cluster, differ) in [
            ("http://a:1", "a=http://a:1,b=http://b:1", false),
            ("http://a:1", "a=http://a:1", false),
            ("http://a:1", "default=http://localhost:2380", false),
            ("http://localhost:2380", "a=http://localhost:2380", false),
            ("http://a:1", "a=http://a:1,b=http://before-its-update:1", false),
            ("http://10.0.0.1:1", "a=http://a:1,b=http://b:1", false),
            ("http://10.0.0.1:1", "a=http://10.0.0.1:1,b=http://b:1", true),
            ("https://10.0.0.1:1", "a=http://a:1,b=http://b:1", true),
            ("http://a:1", "a=http://a:1,b=http://b:1,c=http://c:1", true),
            ("http://a:2", "a=http://a:2,b=http://b:1", true),
            ("http://new:1", "a=http://a:1,b=http://b:1", true),
            ("http://b:1", "a=http://b:1", true),
        ] {
            let config = flags(advertised, cluster);
            assert_eq!(flags_differ(&config, 1, &stored()), differ, "{advertised} {cluster}");
        }
    }

    #[test]
    fn only_a_member_at_another_address_is_a_copy() {
        for (advertised, listen, cluster, is_original) in [
            ("http://a:1", "http://0.0.0.0:1", "", true),
            ("https://a:1", "https://0.0.0.0:1", "", true),
            ("http://10.0.0.1:1", "http://0.0.0.0:1", "a=http://a:1", true),
            ("http://localhost:2380", "http://0.0.0.0:1", "", true),
            ("http://localhost:2380", "http://10.0.0.1:1", "", true),
            ("http://spare:1", "http://10.0.0.9:1", "", false),
            ("http://before-its-update:1", "http://a:1", "", true),
            ("http://10.0.0.9:1", "http://0.0.0.0:1", "a=http://10.0.0.9:1", false),
            ("http://spare:1", "http://0.0.0.0:1", "a=http://a:1", false),
            ("http://a:2", "http://0.0.0.0:2", "a=http://a:1", false),
            ("http://localhost:2380", "http://localhost:2380", "", false),
        ] {
            let listen_peer_urls = urls::parse_list(listen).expect("a URL");
            let config = Config { listen_peer_urls, ..flags(advertised, cluster) };
            let stored = ["http://a:1".to_owned()];
            assert_eq!(may_run_at(&config, &stored), is_original, "{advertised} {listen}");
        }
    }

    #[test]
    fn the_list_of_auto_join_is_no_difference() {
        let mut config = flags("http://a:1", "a=http://a:1,b=http://b:1,c=http://c:1");
        config.auto_join.file = "members".into();
        assert!(!flags_differ(&config, 1, &stored()));
    }

    #[test]
    fn a_removed_member_in_the_flags_is_no_difference() {
        let mut stored = stored();
        stored.correct(&[(2, Difference::Removed)], &mut Batch::new());
        assert!(!flags_differ(&flags("http://a:1", "a=http://a:1,b=http://b:1"), 1, &stored));
        assert!(flags_differ(&flags("http://a:2", "a=http://a:2,b=http://b:1"), 1, &stored));
    }
}
