//! Refuses a demand for client certificates that would have no effect.
//!
//! etcd starts with such settings. It then admits every client if it has not read the demand, and
//! the certificates of all the system's CAs if no CA file is named.

use etch_gotext::parse_bool;

use crate::parse::variable;
use crate::unapplied::{Cause, Unapplied};
use crate::{Config, Consequence, Url};

/// The flags that demand certificates.
pub(crate) const OF_CLIENTS: &str = "client-cert-auth";
pub(crate) const OF_PEERS: &str = "peer-client-cert-auth";

/// Whether the side of `flag` has a TLS port, but no CA for the certificates of its clients.
fn lacks_ca(config: &Config, flag: &str) -> bool {
    let (tls, has_tls) = match flag {
        OF_PEERS => (&config.peer_tls, config.listen_peer_urls.iter().any(Url::is_tls)),
        _ => (&config.client_tls, config.client_side_urls().any(Url::is_tls)),
    };
    let has_ca = !tls.options.trusted_ca_file.is_empty() || !config.certs_dir.is_empty();
    has_tls && !tls.is_self_signed() && !has_ca
}

fn ca_flag(flag: &str) -> String {
    flag.replace(OF_CLIENTS, "trusted-ca-file")
}

/// Records the demands that are read, but name no CA.
pub(crate) fn find_incomplete(config: &mut Config) {
    let demands = [&config.client_tls, &config.peer_tls].map(|tls| tls.options.client_cert_auth);
    for (flag, is_on) in [OF_CLIENTS, OF_PEERS].into_iter().zip(demands) {
        if is_on && lacks_ca(config, flag) {
            let why = format!(
                "--{flag} without --{} would admit the certificates of every CA that the system trusts; \
                 name your CA's file, or the system's bundle if you want those CAs",
                ca_flag(flag)
            );
            config.ignore(flag, &format!("--{flag}"), Cause::Incomplete, why);
        }
    }
}

/// Refuses a demand that is not applied, unless the side checks certificates anyway or has no TLS.
pub(crate) fn decide(config: &mut Config, setting: &mut Unapplied) -> Consequence {
    let flag = setting.flag;
    if setting.cause == Cause::Incomplete {
        return Consequence::Refusal;
    }
    if !parse_bool(&setting.value).is_ok_and(|is_on| is_on) || !lacks_ca(config, flag) {
        return setting.warning();
    }
    let side = if flag == OF_PEERS { "peer" } else { "client" };
    let advice = if config.config_file.is_empty() {
        format!("set {} and {}", variable(flag), variable(&ca_flag(flag)))
    } else {
        format!(
            "put client-cert-auth and trusted-ca-file into the section {side}-transport-security"
        )
    };
    setting.why += &format!(
        ". The {side} port would ask for no certificate, so {advice}, or remove the setting"
    );
    Consequence::Refusal
}

#[cfg(test)]
mod tests {
    use crate::loaded::Loaded;
    use crate::tests::run;

    const CLIENT: &str =
        "listen-client-urls: https://127.0.0.1:1\nadvertise-client-urls: https://127.0.0.1:1\n";
    const PEER: &str = "listen-peer-urls: https://127.0.0.1:1\n";

    /// Returns the refusal of a start with this file, and with a flag or a variable beside it.
    fn refusal(text: &str, beside: &str) -> Option<String> {
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(&file, text).expect("written");
        let mut args = vec!["--config-file", file.path().to_str().expect("UTF-8")];
        args.extend(beside.starts_with('-').then_some(beside));
        let env = Vec::from_iter(beside.split_once('=').filter(|_| beside.starts_with("ETCD")));
        match run(&args, &env).0 {
            Loaded::Serve(..) => None,
            Loaded::Refuse(why) => {
                args.push("--check-config");
                let checked = run(&args, &env).0;
                assert!(matches!(checked, Loaded::Complain(text, 1) if text.contains(&why)));
                Some(why)
            }
            other => panic!("{text}: {other:?}"),
        }
    }

    #[test]
    fn a_demand_needs_a_ca_unless_the_side_has_no_tls_or_automatic_tls() {
        for (side, urls, flag) in
            [("client", CLIENT, "client-cert-auth"), ("peer", PEER, "peer-client-cert-auth")]
        {
            let name = crate::parse::variable(flag);
            for (top, inner, beside, cause) in [
                ("", "client-cert-auth: true", String::new(), "every CA"),
                (&*format!("{flag}: true\n"), "", String::new(), ":1: "),
                (&*format!("{}: true\n", flag.replace('-', "_")), "", String::new(), ":1: "),
                (
                    &*format!("{side}-security: {{client-cert-auth: true}}\n"),
                    "",
                    String::new(),
                    ":1: ",
                ),
                (
                    &*format!("{side}-transport-security: {{client-cert-auth: true}}\n"),
                    "",
                    String::new(),
                    ":1: ",
                ),
                (&*format!("{}: true\n", name.to_lowercase()), "", String::new(), ":1: "),
                ("", "", format!("--{flag}"), "beside a configuration file"),
                ("", "client-cert-auth: false", format!("{name}=true"), name.as_str()),
            ] {
                let file = |urls: &str, keys: &str| {
                    format!("{top}{urls}{side}-transport-security: {{{keys}, {inner}}}")
                };
                let files = "cert-file: c, key-file: k";
                let why = refusal(&file(urls, files), &beside).expect(cause);
                assert!(
                    why.contains(cause) && why.contains(flag.trim_start_matches("peer-")),
                    "{why}"
                );
                assert!(
                    refusal(&file(urls, &format!("{files}, auto-tls: true")), &beside).is_some()
                );
                for legitimate in [
                    file(urls, &format!("{files}, trusted-ca-file: ca")),
                    file(urls, "auto-tls: true"),
                    file("", files),
                ] {
                    assert_eq!(refusal(&legitimate, &beside), None, "{legitimate}");
                }
            }
            let file = format!(
                "{flag}: false\n{urls}{side}-transport-security: {{cert-file: c, key-file: k}}"
            );
            assert_eq!(refusal(&file, &format!("--{flag}=false")), None);
            assert_eq!(refusal(&file, &format!("{name}=false")), None);
        }
    }

    #[test]
    fn a_demand_in_a_later_document_is_not_read() {
        let first =
            format!("{CLIENT}client-transport-security: {{cert-file: c, key-file: k}}\n---\n");
        for later in
            ["client-cert-auth: true", "client-transport-security: {client-cert-auth: true}"]
        {
            let file = format!("{first}{later}");
            assert!(refusal(&file, "").is_some_and(|why| why.contains(":5: ")), "{later}");
            assert_eq!(refusal(&file.replace("true", "false"), ""), None);
            assert_eq!(
                refusal(&file.replace("key-file: k", "key-file: k, trusted-ca-file: a"), ""),
                None
            );
        }
    }

    #[test]
    fn a_demand_in_a_misspelt_variable_is_not_read() {
        let args = [
            "--listen-client-urls=https://127.0.0.1:1",
            "--advertise-client-urls=https://127.0.0.1:1",
            "--cert-file=c",
            "--key-file=k",
        ];
        for name in ["etcd_client_cert_auth", "ETCH_CLIENT_CERT_AUTH"] {
            let loaded = run(&args, &[(name, "true")]).0;
            let is_clear =
                |why: &str| why.starts_with(name) && why.contains("ETCD_TRUSTED_CA_FILE");
            assert!(matches!(&loaded, Loaded::Refuse(why) if is_clear(why)), "{loaded:?}");
            assert!(matches!(run(&args, &[(name, "false")]).0, Loaded::Serve(..)));
        }
        assert!(matches!(run(&args, &[("CLIENT_CERT_AUTH", "true")]).0, Loaded::Serve(..)));
    }

    #[test]
    fn a_replica_is_checked_only_if_it_has_a_peer_port() {
        let file = "replica-of: https://127.0.0.1:2\n\
            peer-transport-security: {cert-file: c, key-file: k, client-cert-auth: true}\n";
        assert_eq!(refusal(file, ""), None);
        assert!(refusal(&format!("{file}{PEER}"), "").is_some_and(|why| why.contains("every CA")));
    }

    #[test]
    fn a_demand_for_one_side_does_not_concern_the_other() {
        let file = format!("{PEER}peer-transport-security: {{cert-file: c, key-file: k}}");
        assert_eq!(refusal(&file, "--client-cert-auth"), None);
    }
}
