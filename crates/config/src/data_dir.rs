//! The default data directory, and the other directories that the operator may have meant.

use std::fs;
use std::path::{self, PathBuf};

use etch_net::ListEntry;

use crate::{Config, urls};

/// The data directory of Bitnami's image. Only that image sets it, so a server that replaces the
/// image has the volume but not the setting.
const BITNAMI: &str = "/bitnami/etcd/data";

fn default_of(name: &str) -> String {
    format!("{name}.etcd")
}

impl Config {
    /// Gives an empty data directory its default, and returns whether it was empty.
    pub(super) fn complete_data_dir(&mut self) -> bool {
        let is_empty = self.data_dir.is_empty();
        if is_empty {
            self.data_dir = default_of(&self.name);
            self.given.remove("data-dir");
        }
        is_empty
    }

    /// Whether no setting in effect names the data directory.
    pub fn has_default_data_dir(&self) -> bool {
        !self.given.contains("data-dir") && self.data_dir == default_of(&self.name)
    }

    /// Returns the other paths at which a member without data must look for its data, each with the
    /// reason: the target of a link and, if no data directory is set, the directories of the
    /// settings without effect and Bitnami's volume.
    pub fn meant_data_dirs(&self) -> Vec<(PathBuf, String)> {
        let mut dirs = Vec::new();
        // Lossy: a path that cannot be resolved has no other path.
        if let Ok(real) = fs::canonicalize(&self.data_dir)
            && path::absolute(&self.data_dir).is_ok_and(|given| given != real)
        {
            dirs.push((real, format!("{} leads there", self.data_dir)));
        }
        if !self.has_default_data_dir() {
            return dirs;
        }
        for setting in self.unapplied.iter().filter(|setting| !setting.value.is_empty()) {
            let dir = match setting.flag {
                "data-dir" => setting.value.clone(),
                "name" if !self.given.contains("name") => default_of(&setting.value),
                _ => continue,
            };
            dirs.push((dir.into(), setting.why.clone()));
        }
        dirs.push((BITNAMI.into(), "Bitnami's image keeps its data there".into()));
        dirs
    }

    /// Returns the peer URLs that this member's data can have. A first start stores the URL from
    /// `--initial-cluster`, which may differ from the advertised URL.
    pub fn own_peer_urls(&self) -> Vec<String> {
        let listed = ListEntry::split(&self.initial_cluster).filter(|it| it.name == self.name);
        let mut own = urls::strings(&self.initial_advertise_peer_urls);
        own.extend(listed.map(|entry| entry.url.to_owned()));
        own
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{SettingsFile, judge};

    #[test]
    fn a_setting_without_effect_counts_only_if_no_data_directory_is_set() {
        for (text, beside, meant) in [
            ("max-wals: 3", "ETCD_DATA_DIR=/a", &["/a", BITNAMI][..]),
            ("data-dir: ''", "--data-dir=/a", &["/a", BITNAMI]),
            ("data_dir: /a", "ETCH_DATADIR=/b", &["/a", "/b", BITNAMI]),
            ("name: a\n---\ndata-dir: /a", "A=/b", &["/a", BITNAMI]),
            ("max-wals: 3", "ETCD_NAME=a", &["a.etcd", BITNAMI]),
            ("name: b", "ETCD_NAME=a", &[BITNAMI]),
            ("data-dir: default.etcd", "ETCD_DATA_DIR=/a", &[]),
        ] {
            let file = SettingsFile { path: "f".into(), bytes: text.into(), is_environment: false };
            let args = Vec::from_iter(beside.starts_with('-').then(|| beside.to_owned()));
            let env = beside.split_once('=').filter(|_| args.is_empty());
            let env = Vec::from_iter(env.map(|(name, value)| (name.into(), value.into())));
            let dirs = judge(&args, &env, Some(&file)).0.expect(text).meant_data_dirs();
            let dirs: Vec<_> = dirs.iter().filter_map(|(dir, _)| dir.to_str()).collect();
            assert_eq!(dirs, meant, "{text}, {beside}");
        }
    }
}
