//! The settings of `--auto-join` and `--observer`, their validation, and reading the member list
//! and password files.

pub(crate) mod flags;
pub(crate) mod place;

use anyhow::{anyhow, bail};
use etch_auto_join_types::{Entry, List};
use etch_net::ListEntry;
use etch_os::logging::Level;
use etch_tls::text_file::{self, is_blank};
use etch_tls::{Named, Trust};
use serde_json::json;

use self::place::Host;
use crate::bootstrap::DEFAULT_CLUSTER;
use crate::note::Note;
use crate::{Config, Url};

/// The `--auto-join*` flags and `--observer`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AutoJoin {
    /// Whether the member joins, repairs itself and leaves automatically, following the member
    /// list. Never set together with `is_observer`. Other crates use [`Config::mode`].
    pub(crate) is_on: bool,
    /// Whether the member joins the listed cluster as a permanent learner.
    pub(crate) is_observer: bool,
    /// `--auto-join-init`: the first listed member creates the cluster without waiting for
    /// `etchctl cluster init`.
    pub founds: bool,
    /// The path of the member list file. If empty, `--initial-cluster` is the list.
    pub file: String,
    /// The file that has root's password.
    pub password_file: String,
    /// The client certificate for calls to the other members' client ports. Defaults to the peer
    /// certificate.
    pub cert: String,
    /// The private key of `cert`.
    pub key: String,
    /// The CA file for verifying the other members' client ports. Defaults to
    /// `--peer-trusted-ca-file`, or else `--trusted-ca-file`.
    pub cacert: String,
}

impl AutoJoin {
    /// Whether `--auto-join` or `--observer` is given.
    pub(crate) fn is_active(&self) -> bool {
        self.is_on || self.is_observer
    }

    /// Turns `--auto-join` on if `--auto-join-file` implies that flag.
    pub(crate) fn imply_by_file(&mut self) {
        self.is_on |= !self.file.is_empty() && !self.is_observer;
    }

    /// Returns `--observer` or `--auto-join`, for error messages.
    fn flag(&self) -> &'static str {
        if self.is_observer { "--observer" } else { "--auto-join" }
    }
}

impl Config {
    /// Returns the list of the members that should exist. Each call reads `--auto-join-file` again.
    pub fn member_list(&self) -> anyhow::Result<List> {
        match self.auto_join.file.as_str() {
            "" => parse(&self.initial_cluster).map_err(|why| anyhow!("--initial-cluster: {why}")),
            path => read_member_list("--auto-join-file", path),
        }
    }

    /// Reads root's password from `--auto-join-password-file`, if that flag is set. A byte order
    /// mark and surrounding white space are stripped. Each call reads the file again.
    pub fn join_password(&self) -> anyhow::Result<Option<String>> {
        let path = &self.auto_join.password_file;
        if path.is_empty() {
            return Ok(None);
        }
        let password = text_file::read_password(path)
            .map_err(|why| anyhow!("--auto-join-password-file: {why}"))?;
        if password.is_empty() {
            bail!("--auto-join-password-file: {path} is empty");
        }
        Ok(Some(password))
    }

    /// Whether the membership calls identify this member only by the certificate that it also shows
    /// to the peer ports.
    pub fn joins_by_peer_certificate(&self) -> bool {
        let AutoJoin { password_file, cert, .. } = &self.auto_join;
        password_file.is_empty() && !cert.is_empty() && cert == self.peer_identity().0
    }

    /// The paths of the certificate and the key for connections to the peer ports.
    fn peer_identity(&self) -> (&String, &String) {
        let peer = &self.peer_tls.options;
        match peer.client_cert_file.is_empty() {
            true => (&peer.cert_file, &peer.key_file),
            false => (&peer.client_cert_file, &peer.client_key_file),
        }
    }

    /// Warns of white space and quotes in the member list that are probably unintended.
    fn warn_of_odd_names(list: &List, notes: &mut Vec<Note>) {
        let is_odd = |c| is_blank(c) || "\"'".contains(c);
        for entry in list.entries().iter().filter(|entry| entry.name.contains(is_odd)) {
            let message = "spaces and quotes in the list of members are part of the name";
            notes.push(Note::new(Level::Warn, message, vec![("name", json!(entry.name))]));
        }
    }

    /// Validates the auto-join flags, and derives the member's name and URLs from the member list.
    ///
    /// An error stops the server even if the setting came from the environment or the configuration
    /// file, because a member that ignored `--auto-join` could create a second cluster.
    pub(super) fn apply_auto_join(&mut self, notes: &mut Vec<Note>) -> anyhow::Result<()> {
        if !self.auto_join.is_active() {
            self.warn_of_unused_credentials(notes);
            return Ok(());
        }
        self.check_combinations()?;
        if self.is_elsewhere {
            // The machine's entry in the list gives the advertised URLs.
            self.advertise_client_urls.clone_from(&self.listen_client_urls);
            return if self.auto_join.file.is_empty() {
                self.member_list().map(drop)
            } else {
                Ok(())
            };
        }
        self.check_credentials()?;
        self.default_to_peer_certificates();
        let list = self.member_list()?;
        Self::warn_of_odd_names(&list, notes);
        self.take_place(&list, &Host::detect(self, &list))?;
        self.initial_cluster = list.to_string();
        Ok(())
    }

    fn check_combinations(&self) -> anyhow::Result<()> {
        let flags = &self.auto_join;
        let discovery = &self.discovery;
        let discovers = !discovery.endpoints.is_empty()
            || [&discovery.srv, &discovery.srv_name, &discovery.token]
                .iter()
                .any(|s| !s.is_empty());
        let refused = [
            (flags.is_on && flags.is_observer, "--auto-join: an observer never gets a vote"),
            (
                self.force_new_cluster,
                "--force-new-cluster: after a lost quorum, use `etchctl cluster recover`",
            ),
            (
                discovers,
                "the --discovery flags, which can give a part of the list: use --initial-cluster \
                 or --auto-join-file",
            ),
            (
                !self.strict_reconfig_check,
                "--strict-reconfig-check=false: that check keeps a repair from costing the quorum",
            ),
        ];
        let flag = flags.flag();
        if let Some((_, what)) = refused.iter().find(|(is_given, _)| *is_given) {
            bail!("{flag} cannot be used with {what}");
        }
        if flags.cert.is_empty() != flags.key.is_empty() {
            bail!("--auto-join-cert and --auto-join-key must be given together");
        }
        let has_flag = match self.initial_cluster.as_str() {
            DEFAULT_CLUSTER => self.given.contains("initial-cluster"),
            list => !list.is_empty(),
        };
        match (has_flag, !flags.file.is_empty()) {
            (true, true) => {
                Err(anyhow!("--initial-cluster and --auto-join-file are two lists: give one"))
            }
            (false, false) => Err(anyhow!(
                "{flag} needs the list of members: give --initial-cluster or --auto-join-file"
            )),
            _ => Ok(()),
        }
    }

    /// Validates the password and certificate files at startup, because the first membership call
    /// that needs them may be months away.
    fn check_credentials(&self) -> anyhow::Result<()> {
        self.join_password()?;
        let AutoJoin { cert, key, cacert, .. } = &self.auto_join;
        if !cert.is_empty() {
            let texts = (read("--auto-join-cert", cert)?, read("--auto-join-key", key)?);
            let identity = Some((named(cert, &texts.0), named(key, &texts.1)));
            let loaded = etch_tls::Client { identity, trust: Trust::Anyone }.load();
            loaded.map_err(|why| anyhow!("--auto-join-cert, --auto-join-key: {why}"))?;
        }
        if !cacert.is_empty() {
            let text = read("--auto-join-cacert", cacert)?;
            let trust = Trust::Only(named(cacert, &text));
            let loaded = etch_tls::Client { identity: None, trust }.load();
            loaded.map_err(|why| anyhow!("--auto-join-cacert: {why}"))?;
        }
        Ok(())
    }

    fn default_to_peer_certificates(&mut self) {
        if self.auto_join.cert.is_empty() {
            let (cert, key) = self.peer_identity();
            (self.auto_join.cert, self.auto_join.key) = (cert.clone(), key.clone());
        }
        let flags = &mut self.auto_join;
        let peer = &self.peer_tls.options;
        let client = &self.client_tls;
        // No CA can verify a self-signed certificate.
        if flags.cacert.is_empty() && !client.is_self_signed() {
            let side = if peer.trusted_ca_file.is_empty() { &client.options } else { peer };
            flags.cacert.clone_from(&side.trusted_ca_file);
        }
    }

    fn warn_of_unused_credentials(&mut self, notes: &mut Vec<Note>) {
        let is_member = self.mode().is_member();
        let is_unused = |name: &str| {
            name.starts_with("auto-join-") && (is_member || !name.ends_with("password-file"))
        };
        let is_mistake = is_member && !self.given.contains("auto-join");
        self.report_unused(is_unused, "--auto-join or --observer", is_mistake, notes);
    }
}

/// Reads a member list file. Error messages begin with `flag`.
pub fn read_member_list(flag: &str, path: &str) -> anyhow::Result<List> {
    parse(&read(flag, path)?).map_err(|why| anyhow!("{flag}: {path}: {why}"))
}

fn read(flag: &str, path: &str) -> anyhow::Result<String> {
    text_file::read(path).map_err(|why| anyhow!("{flag}: {why}"))
}

fn trim(text: &str) -> &str {
    text.trim_matches(is_blank)
}

fn named<'t>(name: &'t str, text: &'t str) -> Named<'t> {
    Named { name, text: text.as_bytes() }
}

/// Parses `name=url` pairs, separated by commas or line breaks. `#` begins a comment.
pub fn parse(text: &str) -> anyhow::Result<List> {
    let lines = text.split(['\n', '\r']).map(|line| line.split('#').next().unwrap_or_default());
    let entries = lines.flat_map(ListEntry::split);
    let entries = entries.map(|entry| parse_entry(entry).map_err(|why| entry.error(why)));
    Ok(List::new(entries.collect::<Result<_, _>>()?)?)
}

fn parse_entry(ListEntry { name, url, .. }: ListEntry<'_>) -> anyhow::Result<Entry> {
    if name.is_empty() {
        bail!("a name is missing");
    }
    if name.starts_with(';') || name.starts_with("//") {
        bail!("only # begins a comment");
    }
    let url = Url::parse(url)?;
    if let Some((host, _)) = url.split_host().filter(|_| !url.is_unix()) {
        if place::is_wildcard(host) {
            bail!("other members cannot connect to a wildcard address");
        }
        // A list file that is still being written may be cut off at the colon before the port.
        if url.port().is_none() {
            bail!("the port must be from 1 to 65535");
        }
    }
    crate::peer_urls::check_dialable(&url)?;
    Ok(Entry { name: trim(name).to_owned(), url: url.to_string() })
}

#[cfg(test)]
mod tests;
