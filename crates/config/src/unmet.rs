//! Settings that make a server look protected, but do not protect it.
//!
//! A member with such a setting creates no new cluster. A member that has data starts, so that an
//! unattended upgrade does not stop it, and its status has a problem.

use etch_cli::redact;

use crate::auto_join::place::is_local_only;
use crate::{Config, Url};

/// The variables with which Bitnami's image turns authentication on.
const ROOT_PASSWORD: [&str; 2] = ["ETCD_ROOT_PASSWORD", "ETCD_ROOT_PASSWORD_FILE"];
/// A variable that Bitnami's scripts export. They start the server, and then turn authentication on.
const OF_BITNAMI_SCRIPTS: &str = "ETCD_BASE_DIR";

impl Config {
    /// Records a variable that asks for root's password, unless Bitnami's scripts take care of it.
    pub(super) fn find_root_password(&mut self, env: &[(String, String)]) {
        let is_set = |name: &str| env.iter().any(|(key, value)| key == name && !value.is_empty());
        let variable = ROOT_PASSWORD.into_iter().find(|name| is_set(name));
        self.root_password_variable = variable.filter(|_| !is_set(OF_BITNAMI_SCRIPTS));
    }

    /// Removes a password that a missing quote or line break has joined to the name. The name appears
    /// in the log, and every client can read it in the member list.
    pub(super) fn remove_password_from_name(&mut self) {
        let name = redact::assignments(&self.name);
        self.name_had_password = name != self.name;
        self.name = name;
    }

    /// Returns the cluster token for the log, without a joined password. The members' IDs depend on the whole token.
    pub fn shown_cluster_token(&self) -> String {
        redact::assignments(&self.initial_cluster_token)
    }

    /// Describes the settings that do not protect the server as they seem to, each with its remedy.
    /// `has_auth` says whether the cluster has authentication on.
    pub fn unmet_demands(&self, has_auth: bool) -> Vec<String> {
        let joined = "the setting of a password is joined to the member's name, and has no effect: \
            look for a missing quote or line break after --name or ETCD_NAME";
        let mut unmet = Vec::from_iter(self.name_had_password.then(|| joined.to_owned()));
        unmet.extend(self.unmet_demand_for_certificates());
        unmet.extend(self.root_password_variable.filter(|_| !has_auth).map(|variable| {
            format!(
                "{variable} is a setting of Bitnami's image, and does not turn authentication on. To keep the data and \
                 the password of that image, set ETCD_DATA_DIR to /bitnami/etcd/data. Otherwise remove the \
                 variable, and run `etchctl user add root` and `etchctl auth enable`"
            )
        }));
        unmet
    }

    fn unmet_demand_for_certificates(&self) -> Option<String> {
        let tls = &self.client_tls;
        if !tls.options.client_cert_auth {
            return None;
        }
        let urls = || self.listen_client_urls.iter().chain(&self.listen_client_http_urls);
        if !urls().any(Url::is_tls) {
            let open = urls().find(|url| !is_local_only(url))?;
            return Some(format!(
                "--client-cert-auth has no effect, because no client URL has TLS. Everybody can connect to {open}: \
                 use https://, or remove the flag"
            ));
        }
        let lacks_ca = "--client-cert-auth with --auto-tls has no CA, so no client can connect: name \
            the CA of your clients in --trusted-ca-file, or remove the flag";
        (tls.is_self_signed() && tls.options.trusted_ca_file.is_empty()).then(|| lacks_ca.into())
    }
}

#[cfg(test)]
mod tests {
    use crate::loaded::Loaded;
    use crate::tests::{config, run};

    /// Returns why the settings create no cluster without authentication. `--check-config` must agree.
    fn refusal(args: &[&str], env: &[(&str, &str)]) -> Option<String> {
        let config = config(args, env);
        let checked = run(&[args, &["--check-config"]].concat(), env).0;
        for why in config.unmet_demands(false) {
            assert!(matches!(&checked, Loaded::Complain(text, 1) if text.contains(&why)), "{why}");
        }
        config.check_may_create_cluster(false).err().map(|why| why.to_string())
    }

    #[test]
    fn a_demand_for_certificates_needs_tls_and_a_ca_unless_all_ports_are_local() {
        for (urls, flag, cause) in [
            ("http://0.0.0.0:1", "--max-wals=5", Some("http://0.0.0.0:1")),
            ("http://127.0.0.1:1,http://[::]:2", "--max-wals=5", Some("http://[::]:2")),
            ("http://127.0.0.1:1", "--listen-client-http-urls=http://10.0.0.1:2", Some("10.0.0.1")),
            ("https://0.0.0.0:1", "--auto-tls", Some("has no CA")),
            ("http://127.0.0.2:1,http://localhost:2,http://[::1]:3,unix://a:4", "--auto-tls", None),
            ("http://0.0.0.0:1,https://0.0.0.0:2", "--trusted-ca-file=ca", None),
        ] {
            let listen = format!("--listen-client-urls={urls}");
            let args = ["--client-cert-auth", "--advertise-client-urls=http://a:1", &listen, flag];
            let why = refusal(&args, &[]);
            assert_eq!(why.is_some(), cause.is_some(), "{urls}: {why:?}");
            assert!(why.zip(cause).is_none_or(|(why, cause)| why.contains(cause)), "{urls}");
            assert_eq!(refusal(&args[1..], &[]), None);
        }
    }

    #[test]
    fn a_root_password_needs_authentication_or_the_scripts_of_bitnami() {
        for name in super::ROOT_PASSWORD {
            let env = [(name, "secret"), ("ETCD_BASE_DIR", "/opt/bitnami/etcd")];
            let why = refusal(&[], &env[..1]).expect(name);
            assert!(why.contains(name) && why.contains("auth enable") && !why.contains("secret"));
            config(&[], &env[..1]).check_may_create_cluster(true).expect("it has authentication");
            assert_eq!(refusal(&[], &env), None);
            assert_eq!(refusal(&[], &[(name, "")]), None);
        }
    }

    #[test]
    fn a_password_is_removed_from_the_name() {
        let env = [("ETCD_NAME", "m1 ETCD_DISCOVERY_PASSWORD=secret")];
        assert!(refusal(&[], &env).is_some_and(|why| why.contains("joined")));
        assert!(!format!("{:?}", config(&[], &env)).contains("secret"));
        assert_eq!(refusal(&[], &[("ETCD_NAME", "password")]), None);
        let env = [("ETCD_INITIAL_CLUSTER_TOKEN", "a ETCD_DISCOVERY_PASSWORD=secret")];
        assert_eq!(config(&[], &env).shown_cluster_token(), "a ETCD_DISCOVERY_PASSWORD=***");
    }
}
