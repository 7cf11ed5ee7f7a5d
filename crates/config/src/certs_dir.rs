//! `--certs-dir`: fills in the TLS settings from one directory, and validates them.
//!
//! An error stops the server even if the setting came from the environment or the configuration
//! file, because the ports would otherwise be unprotected. `etch_tls::certs_dir` defines the file
//! names.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use anyhow::{anyhow, bail};
use etch_os::logging::Level;
use etch_tls::certs_dir::{CA_KEY, Kind, MEMBER_NAME, Paths};
use serde_json::json;

use crate::bootstrap::DEFAULT_CLUSTER;
use crate::note::Note;
use crate::{Config, table};

const FLAG: &str = "certs-dir";

/// The flags that `--certs-dir` replaces. These flags and their `peer-` variants must keep their
/// defaults.
const REPLACED: [&str; 8] = [
    "cert-file",
    "key-file",
    "client-cert-file",
    "client-key-file",
    "trusted-ca-file",
    "auto-tls",
    "cert-allowed-cn",
    "cert-allowed-hostname",
];

impl Config {
    /// Whether a member's certificate may change the membership at the client ports. Such a
    /// certificate can send raft messages anyway, unless a list that only the peer ports use revokes it.
    /// A replica does not know the members' lists, so it trusts no such certificate.
    pub fn trusts_member_certificates(&self) -> bool {
        let list = &self.peer_tls.options.crl_file;
        !self.certs_dir.is_empty()
            && self.replica_of.is_empty()
            && (list.is_empty() || *list == self.client_tls.options.crl_file)
    }

    /// Fills in the TLS settings from `--certs-dir`.
    pub(super) fn apply_certs_dir(&mut self) -> anyhow::Result<()> {
        if self.certs_dir.is_empty() {
            return Ok(());
        }
        self.check_replaced_flags()?;
        let paths = Paths::new(Path::new(&self.certs_dir), Kind::Member);
        for tls in [&mut self.client_tls, &mut self.peer_tls] {
            tls.options.cert_file.clone_from(&paths.cert);
            tls.options.key_file.clone_from(&paths.key);
            tls.options.trusted_ca_file.clone_from(&paths.ca);
            tls.options.client_cert_auth = true;
        }
        self.peer_tls.options.allowed_cns = vec![MEMBER_NAME.to_owned()];
        for (flag, urls) in [
            ("listen-client-urls", &mut self.listen_client_urls),
            ("advertise-client-urls", &mut self.advertise_client_urls),
            ("listen-peer-urls", &mut self.listen_peer_urls),
            ("initial-advertise-peer-urls", &mut self.initial_advertise_peer_urls),
        ] {
            if !self.given.contains(flag) {
                urls.iter_mut().for_each(|url| url.scheme = "https".into());
            }
        }
        Ok(())
    }

    fn check_replaced_flags(&mut self) -> anyhow::Result<()> {
        let mut default = Config::default();
        for flag in table::all() {
            let conflicts = match flag.name.trim_start_matches("peer-") {
                "client-cert-auth" => self.given.contains(flag.name) && flag.show(self) == "false",
                name => REPLACED.contains(&name) && flag.show(self) != flag.show(&mut default),
            };
            if conflicts {
                bail!("--certs-dir replaces --{}: give only one of them", flag.name);
            }
        }
        Ok(())
    }

    /// Checks the URLs and the files, once `--auto-join` has derived its URLs.
    pub(super) fn finish_certs_dir(&mut self, notes: &mut Vec<Note>) -> anyhow::Result<()> {
        if self.certs_dir.is_empty() {
            return Ok(());
        }
        let peers = &self.initial_advertise_peer_urls;
        let urls = [
            peers,
            &self.listen_peer_urls,
            &self.listen_client_urls,
            &self.listen_client_http_urls,
            &self.advertise_client_urls,
        ];
        if let Some(url) = urls.into_iter().flatten().find(|url| !url.is_tls()) {
            bail!("--certs-dir needs https:// or unixs://, but {url} has no TLS");
        }
        if self.initial_cluster == DEFAULT_CLUSTER {
            let entries: Vec<_> = peers.iter().map(|url| format!("{}={url}", self.name)).collect();
            self.initial_cluster = entries.join(",");
        }
        if self.is_elsewhere {
            return Ok(());
        }

        let dir = Path::new(&self.certs_dir);
        let invalid = |why| anyhow!("--certs-dir: {why}");
        let (_, paths) = Paths::find(dir, &[Kind::Member]).map_err(invalid)?;
        let on_network = peers.iter().filter(|url| !url.is_unix());
        let hosts: Vec<_> = on_network.filter_map(|url| Some(url.split_host()?.0)).collect();
        paths.check_member(&hosts).map_err(invalid)?;

        let mut warn = |message| {
            notes.push(Note::new(Level::Warn, message, vec![(FLAG, json!(self.certs_dir))]));
        };
        // Lossy: only a warning.
        if dir.join(CA_KEY).exists() {
            warn("a member does not need ca.key; keep it on another machine");
        }
        // Lossy: only a warning.
        if fs::metadata(&paths.key).is_ok_and(|key| key.permissions().mode() & 0o004 != 0) {
            warn("the mode of member.key lets all users read it; run chmod 600");
        }
        Ok(())
    }
}
