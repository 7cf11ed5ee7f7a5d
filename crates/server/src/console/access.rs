//! Checks which requests the console's port accepts: by host name, origin and call. Not here: the user's permissions,
//! which each call checks itself.
//!
//! The port has a list of allowed calls. A call that is added to the API is not available to
//! browsers by accident. There is no WebSocket, since browsers let any site open one; watches are
//! read as a stream of lines. In the API, reading alarms, users or roles writes an entry to the log
//! each time; the console has its own routes for them, which do not.

use std::collections::BTreeSet;
use std::net::IpAddr;

use etch_config::Config;
use etch_rpc::{Code, Status};
use http::Method;
use http::header::ORIGIN;
use http::request::Parts;

use crate::http::{authority, host_name};

/// Calls that change nothing.
const READS: &[&str] = &[
    "/v3/auth/authenticate",
    "/v3/kv/range",
    "/v3/lease/leases",
    "/v3/lease/timetolive",
    "/v3/watch",
];

/// Calls that change something. They need a user, so they are refused while auth is off.
const WRITES: &[&str] = &["/v3/kv/txn", "/v3/lease/revoke"];

/// Whether the console's port answers this call at all.
pub fn check_call(method: &Method, path: &str, has_users: bool) -> Result<(), Status> {
    if method != Method::POST {
        return Err(Status::new(Code::Unimplemented, "Method Not Allowed"));
    }
    let is_allowed_write = has_users && WRITES.contains(&path);
    if READS.contains(&path) || is_allowed_write {
        return Ok(());
    }
    let why = if WRITES.contains(&path) {
        "the console changes nothing while authentication is off: see `etchctl auth enable`"
    } else {
        "the console does not make this call"
    };
    Err(Status::new(Code::PermissionDenied, why))
}

/// The host names that the console accepts.
pub struct Hosts {
    /// The allowed host names. `None` allows any name.
    names: Option<BTreeSet<String>>,
}

impl Hosts {
    /// The names of `--host-whitelist`, and those that the member listens on or advertises. Without the flag, client
    /// ports accept any name; the console is made for browsers, and does not.
    pub fn new(config: &Config) -> Hosts {
        let listed = &config.host_whitelist;
        let is_given = config.given.contains("host-whitelist");
        if is_given && (listed.is_empty() || listed.contains("*")) {
            return Hosts { names: None };
        }
        let urls = [&config.listen_console_urls, &config.advertise_client_urls];
        let own = urls.into_iter().flatten().filter_map(|url| url.split_host());
        let own = own.map(|(host, _)| host.to_ascii_lowercase());
        let names = own.chain(listed.iter().map(|name| name.to_ascii_lowercase()));
        Hosts { names: Some(names.chain(["localhost".to_owned()]).collect()) }
    }

    /// Whether the host of a request is accepted. An IP address always is: DNS rebinding points another site's name at
    /// our address, so it needs a name.
    fn has(&self, host: &str) -> bool {
        let name = host_name(host).trim_start_matches('[').trim_end_matches(']');
        let Some(names) = &self.names else { return true };
        name.parse::<IpAddr>().is_ok() || names.contains(&name.to_ascii_lowercase())
    }
}

/// The result of checking a request's host and origin.
#[derive(Debug, PartialEq, Eq)]
pub enum Access {
    /// The request comes from the console's own page, or has no `Origin` header.
    Granted,
    /// The request's host name is not allowed. The string tells the user what to do.
    WrongHost(String),
    /// The request comes from another site's page.
    WrongOrigin,
}

/// Checks the headers `Host` and `Origin`. Over TLS the browser has checked the host name itself.
pub fn check_origin(head: &Parts, is_tls: bool, hosts: &Hosts) -> Access {
    let host = authority(head);
    if !is_tls && !hosts.has(host) {
        let name = host_name(host);
        return Access::WrongHost(format!(
            "The console does not go by the name {name:?}.\n\n\
             Open it by its IP address, or add the name to --host-whitelist.\n\
             This keeps other web sites from reaching it by \"DNS rebinding\"."
        ));
    }
    let Some(origin) = head.headers.get(ORIGIN) else { return Access::Granted };
    let origin = origin.to_str().ok().and_then(|origin| origin.split_once("://"));
    match origin {
        Some((_, from)) if from.eq_ignore_ascii_case(host) => Access::Granted,
        _ => Access::WrongOrigin,
    }
}

#[cfg(test)]
mod tests {
    use http::Request;

    use super::*;

    #[test]
    fn nothing_is_changed_while_authentication_is_off() {
        for path in READS {
            assert!(check_call(&Method::POST, path, false).is_ok(), "{path}");
        }
        for path in WRITES {
            assert!(check_call(&Method::POST, path, true).is_ok(), "{path}");
            let refused = check_call(&Method::POST, path, false).expect_err(path);
            assert_eq!(refused.code, Code::PermissionDenied);
        }
        for path in ["/v3/kv/put", "/v3/kv%2Ftxn", "/v3/auth/disable", "/v3/maintenance/snapshot"] {
            assert!(check_call(&Method::POST, path, true).is_err(), "{path}");
        }
        assert!(check_call(&Method::GET, "/v3/watch", true).is_err(), "no WebSocket");
    }

    fn asked(host: &str, origin: Option<&str>, hosts: &Hosts) -> Access {
        let mut request = Request::builder().uri("/").header("host", host);
        if let Some(origin) = origin {
            request = request.header("origin", origin);
        }
        check_origin(&request.body(()).expect("a request").into_parts().0, false, hosts)
    }

    #[test]
    fn other_sites_do_not_reach_the_console() {
        let url = "http://db1.example:2379";
        let args = [format!("--advertise-client-urls={url}"), "--listen-client-urls=".to_owned()];
        let mut config = etch_config::read(&args, None).expect("valid");
        let hosts = Hosts::new(&config);
        for host in ["127.0.0.1:1", "[::1]:1", "[::1]", "localhost", "LOCALHOST:1", "db1.example:9"]
        {
            assert_eq!(asked(host, None, &hosts), Access::Granted, "{host}");
        }
        for host in ["evil.example:1", "", "127.0.0.1.evil.example", "evil.example:1:1"] {
            assert!(matches!(asked(host, None, &hosts), Access::WrongHost(_)), "{host}");
        }
        for (origin, access) in [
            ("http://localhost:1", Access::Granted),
            ("https://localhost:1", Access::Granted),
            ("http://localhost:2", Access::WrongOrigin),
            ("http://evil.example", Access::WrongOrigin),
            ("null", Access::WrongOrigin),
        ] {
            assert_eq!(asked("localhost:1", Some(origin), &hosts), access, "{origin}");
        }
        config.host_whitelist = BTreeSet::from(["evil.example".to_owned()]);
        assert_eq!(asked("evil.example:1", None, &Hosts::new(&config)), Access::Granted);
        config.host_whitelist = BTreeSet::from(["*".to_owned()]);
        assert_ne!(asked("evil.example:1", None, &Hosts::new(&config)), Access::Granted);
        config.given.insert("host-whitelist".to_owned());
        assert_eq!(asked("evil.example:1", None, &Hosts::new(&config)), Access::Granted);
    }
}
