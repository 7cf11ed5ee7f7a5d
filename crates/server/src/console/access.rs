//! Checks which requests the console's port accepts: by host name, origin and call. Not here: the user's permissions,
//! which each call checks itself.
//!
//! The port has a list of allowed calls. A call that is added to the API is not available to
//! browsers by accident. There is no WebSocket, since browsers let any site open one; watches are
//! read as a stream of lines. In the API, reading alarms, users or roles writes an entry to the log
//! each time; the console has its own routes for them, which do not.

use bytes::Bytes;
use etch_rpc::{Code, Status};
use etch_transcode::origin::{Access, Hosts, authority, check_origin, host_name};
use http::request::Parts;
use http::{Method, Response, StatusCode};

use crate::http::{TlsInfo, error};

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

/// The refusal of a request that may come from another site's page; `None` if it is accepted.
pub fn refuse(head: &Parts, hosts: &Hosts) -> Option<Response<Bytes>> {
    let is_tls = head.extensions.get::<TlsInfo>().is_some();
    match check_origin(head, is_tls, hosts) {
        Access::Granted => None,
        Access::WrongHost => {
            let name = host_name(authority(head));
            let why = format!(
                "The console does not go by the name {name:?}.\n\n\
                 Open it by its IP address, or add the name to --host-whitelist.\n\
                 This keeps other web sites from reaching it by \"DNS rebinding\"."
            );
            Some(error(StatusCode::MISDIRECTED_REQUEST, &why))
        }
        Access::WrongOrigin => {
            Some(error(StatusCode::FORBIDDEN, "only the console's own page may ask here"))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use http::Request;

    use super::*;
    use crate::http::own_hosts;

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
        let hosts = own_hosts(&config);
        for host in ["127.0.0.1:1", "[::1]:1", "[::1]", "localhost", "LOCALHOST:1", "db1.example:9"]
        {
            assert_eq!(asked(host, None, &hosts), Access::Granted, "{host}");
        }
        for host in ["evil.example:1", "", "127.0.0.1.evil.example", "evil.example:1:1"] {
            assert_eq!(asked(host, None, &hosts), Access::WrongHost, "{host}");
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
        assert_eq!(asked("evil.example:1", None, &own_hosts(&config)), Access::Granted);
        config.host_whitelist = BTreeSet::from(["*".to_owned()]);
        assert_ne!(asked("evil.example:1", None, &own_hosts(&config)), Access::Granted);
        config.given.insert("host-whitelist".to_owned());
        assert_eq!(asked("evil.example:1", None, &own_hosts(&config)), Access::Granted);
    }
}
