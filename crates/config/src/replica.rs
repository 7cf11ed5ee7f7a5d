//! `--replica-of`, `--replica-feed` and their checks.

use anyhow::{anyhow, bail};
use etch_os::logging::Level;
use serde_json::json;

use crate::note::Note;
use crate::{Config, Mode, urls};

impl Config {
    /// Returns the peer URLs in `--replica-of`, which the replica may follow.
    pub fn replica_sources(&self) -> anyhow::Result<Vec<String>> {
        let given: Vec<&str> = self.replica_of.split(',').map(str::trim).collect();
        let mut sources = urls::parse_peer_urls(&given)
            .map_err(|why| anyhow!("--replica-of takes peer URLs: {why}"))?;
        sources.dedup();
        Ok(sources)
    }

    /// Validates and applies `--replica-of`. An error stops the server even if the setting came from
    /// the environment or the configuration file.
    pub(super) fn apply_replica(&mut self, notes: &mut Vec<Note>) -> anyhow::Result<()> {
        if self.mode() != Mode::Replica {
            return Ok(());
        }
        self.replica_sources()?;
        if !self.is_elsewhere {
            self.join_password()?;
        }
        let refused = [
            (
                self.auto_join.is_active() || !self.auto_join.file.is_empty(),
                "--auto-join or --observer",
            ),
            (self.force_new_cluster, "--force-new-cluster"),
            (self.archive.has_url(), "--archive-url"),
        ];
        if let Some((_, flag)) = refused.iter().find(|(is_given, _)| *is_given) {
            bail!("--replica-of cannot be used with {flag}: a replica is no member");
        }
        // Open no peer port by default. Only other replicas need it, and a member on this machine
        // may already use the default port.
        if !self.given.contains("listen-peer-urls") {
            self.listen_peer_urls.clear();
        }
        // On a peer port without TLS, the replica would forward unauthenticated lease requests to
        // the cluster under its own certificate.
        if let Some(url) = self.listen_peer_urls.iter().find(|url| !url.is_tls())
            && !self.peer_tls.options.trusted_ca_file.is_empty()
        {
            bail!(
                "--replica-of with --peer-trusted-ca-file needs TLS on the peer port, but {url} has none"
            );
        }
        const OF_MEMBERS: [&str; 9] = [
            "initial-",
            "discovery",
            "auto-compaction",
            "wal-dir",
            "quota-",
            "max-learners",
            "election-",
            "heartbeat-",
            "corrupt-",
        ];
        let names =
            self.given.iter().filter(|name| OF_MEMBERS.iter().any(|start| name.starts_with(start)));
        let unused: Vec<String> = names.map(|name| format!("--{name}")).collect();
        if !unused.is_empty() {
            let message = "these flags have no effect with --replica-of";
            notes.push(Note::new(Level::Warn, message, vec![("flags", json!(unused))]));
        }
        Ok(())
    }
}
