//! The table of gRPC methods: each method's path, streaming type, retry rule and JSON gateway
//! routes. The server, proxy, client and gateway all use this table.

/// The streaming type of a gRPC method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Streaming {
    /// One request and one response.
    Unary,
    /// One request and a stream of responses.
    Server,
    /// A stream of requests and a stream of responses.
    Bidi,
}

impl Streaming {
    /// The name in the label `grpc_type` of gRPC's metrics.
    pub const fn label(self) -> &'static str {
        match self {
            Streaming::Unary => "unary",
            Streaming::Server => "server_stream",
            Streaming::Bidi => "bidi_stream",
        }
    }
}

/// Whether a request may be sent again when its outcome is unknown.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Retry {
    /// The request is read-only or idempotent, so a retry is safe.
    Repeatable,
    /// The request may be retried only if the first attempt was certainly not processed.
    Once,
}

struct Row {
    service: &'static str,
    name: &'static str,
    path: &'static str,
    streaming: Streaming,
    retry: Retry,
    routes: &'static [&'static str],
}

/// The reason why a gRPC path matches no method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unknown {
    /// The API has the service, but no such method.
    Method,
    /// The API has no such service.
    Service,
}

macro_rules! methods {
    ($($service:literal { $($name:ident $method:literal $streaming:ident $retry:ident [$($route:literal)*])* })*) => {
        /// A method of one of the API's services.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[repr(u16)]
        pub enum Method {
            $($(#[doc = concat!("`/", $service, "/", $method, "`")] $name,)*)*
        }

        impl Method {
            /// Every method, in the order of their numbers.
            pub const ALL: &'static [Method] = &[$($(Method::$name,)*)*];

            /// The method of this path, which is `/service/name`.
            pub fn at(path: &str) -> Result<Method, Unknown> {
                match path {
                    $($(concat!("/", $service, "/", $method) => Ok(Method::$name),)*)*
                    _ => Err(unknown(path)),
                }
            }
        }

        const SERVICES: &[&str] = &[$($service,)*];

        static ROWS: [Row; Method::ALL.len()] = [$($(Row {
            service: $service,
            name: $method,
            path: concat!("/", $service, "/", $method),
            streaming: Streaming::$streaming,
            retry: Retry::$retry,
            routes: &[$($route,)*],
        },)*)*];
    };
}

// The retry rules are those of etcd's Go client, with these differences. The Go client retries
// `LeaseGrant`, `LeaseRevoke` and `MoveLeader`, although a second grant leaks a lease and a second
// revocation turns success into an error. The Go client does not retry `RangeStream` and
// `AuthStatus`, although both only read.
methods! {
    "etcdserverpb.KV" {
        Range "Range" Unary Repeatable ["/v3/kv/range"]
        RangeStream "RangeStream" Server Repeatable []
        Put "Put" Unary Once ["/v3/kv/put"]
        DeleteRange "DeleteRange" Unary Once ["/v3/kv/deleterange"]
        Txn "Txn" Unary Once ["/v3/kv/txn"]
        Compact "Compact" Unary Once ["/v3/kv/compaction"]
    }
    "etcdserverpb.Watch" {
        Watch "Watch" Bidi Repeatable ["/v3/watch"]
    }
    "etcdserverpb.Lease" {
        LeaseGrant "LeaseGrant" Unary Once ["/v3/lease/grant"]
        LeaseRevoke "LeaseRevoke" Unary Once ["/v3/lease/revoke" "/v3/kv/lease/revoke"]
        LeaseKeepAlive "LeaseKeepAlive" Bidi Repeatable ["/v3/lease/keepalive"]
        LeaseTimeToLive "LeaseTimeToLive" Unary Repeatable ["/v3/lease/timetolive" "/v3/kv/lease/timetolive"]
        LeaseLeases "LeaseLeases" Unary Repeatable ["/v3/lease/leases" "/v3/kv/lease/leases"]
    }
    "etcdserverpb.Cluster" {
        MemberAdd "MemberAdd" Unary Once ["/v3/cluster/member/add"]
        MemberRemove "MemberRemove" Unary Once ["/v3/cluster/member/remove"]
        MemberUpdate "MemberUpdate" Unary Once ["/v3/cluster/member/update"]
        MemberList "MemberList" Unary Repeatable ["/v3/cluster/member/list"]
        MemberPromote "MemberPromote" Unary Once ["/v3/cluster/member/promote"]
    }
    "etcdserverpb.Maintenance" {
        Alarm "Alarm" Unary Repeatable ["/v3/maintenance/alarm"]
        Status "Status" Unary Repeatable ["/v3/maintenance/status"]
        Defragment "Defragment" Unary Once ["/v3/maintenance/defragment"]
        Hash "Hash" Unary Repeatable ["/v3/maintenance/hash"]
        HashKv "HashKV" Unary Repeatable ["/v3/maintenance/hashkv"]
        Snapshot "Snapshot" Server Repeatable ["/v3/maintenance/snapshot"]
        MoveLeader "MoveLeader" Unary Once ["/v3/maintenance/transfer-leadership"]
        Downgrade "Downgrade" Unary Once ["/v3/maintenance/downgrade"]
    }
    "etcdserverpb.Auth" {
        AuthEnable "AuthEnable" Unary Once ["/v3/auth/enable"]
        AuthDisable "AuthDisable" Unary Once ["/v3/auth/disable"]
        AuthStatus "AuthStatus" Unary Repeatable ["/v3/auth/status"]
        Authenticate "Authenticate" Unary Once ["/v3/auth/authenticate"]
        UserAdd "UserAdd" Unary Once ["/v3/auth/user/add"]
        UserGet "UserGet" Unary Repeatable ["/v3/auth/user/get"]
        UserList "UserList" Unary Repeatable ["/v3/auth/user/list"]
        UserDelete "UserDelete" Unary Once ["/v3/auth/user/delete"]
        UserChangePassword "UserChangePassword" Unary Once ["/v3/auth/user/changepw"]
        UserGrantRole "UserGrantRole" Unary Once ["/v3/auth/user/grant"]
        UserRevokeRole "UserRevokeRole" Unary Once ["/v3/auth/user/revoke"]
        RoleAdd "RoleAdd" Unary Once ["/v3/auth/role/add"]
        RoleGet "RoleGet" Unary Repeatable ["/v3/auth/role/get"]
        RoleList "RoleList" Unary Repeatable ["/v3/auth/role/list"]
        RoleDelete "RoleDelete" Unary Once ["/v3/auth/role/delete"]
        RoleGrantPermission "RoleGrantPermission" Unary Once ["/v3/auth/role/grant"]
        RoleRevokePermission "RoleRevokePermission" Unary Once ["/v3/auth/role/revoke"]
    }
    "v3lockpb.Lock" {
        Lock "Lock" Unary Once ["/v3/lock/lock"]
        Unlock "Unlock" Unary Once ["/v3/lock/unlock"]
    }
    "v3electionpb.Election" {
        Campaign "Campaign" Unary Once ["/v3/election/campaign"]
        Proclaim "Proclaim" Unary Once ["/v3/election/proclaim"]
        Leader "Leader" Unary Repeatable ["/v3/election/leader"]
        Observe "Observe" Server Repeatable ["/v3/election/observe"]
        Resign "Resign" Unary Once ["/v3/election/resign"]
    }
    "grpc.health.v1.Health" {
        HealthCheck "Check" Unary Repeatable []
        HealthList "List" Unary Repeatable []
        HealthWatch "Watch" Server Repeatable []
    }
    "etchpb.Ledger" {
        Usage "Usage" Unary Repeatable []
        Top "Top" Unary Repeatable []
        Survey "Survey" Unary Repeatable []
    }
}

fn unknown(path: &str) -> Unknown {
    let service = path.strip_prefix('/').and_then(|p| p.rsplit_once('/')).map(|(s, _)| s);
    match service {
        Some(service) if SERVICES.contains(&service) => Unknown::Method,
        _ => Unknown::Service,
    }
}

impl Method {
    fn row(self) -> &'static Row {
        &ROWS[self as usize]
    }

    /// Returns the full name of the method's service, such as `etcdserverpb.KV`.
    pub fn service(self) -> &'static str {
        self.row().service
    }

    /// Returns the method's name within its service, such as `Range`.
    pub fn name(self) -> &'static str {
        self.row().name
    }

    /// Returns the method's gRPC path, such as `/etcdserverpb.KV/Range`.
    pub fn path(self) -> &'static str {
        self.row().path
    }

    /// Returns whether the method is unary, server-streaming or bidirectional.
    pub fn streaming(self) -> Streaming {
        self.row().streaming
    }

    /// Whether a request may be sent again when its outcome is unknown. If not, the request may be
    /// retried only if it was certainly not processed.
    pub fn is_repeatable(self) -> bool {
        self.row().retry == Retry::Repeatable
    }

    /// Returns the method's POST routes in the JSON gateway, such as `/v3/kv/range`.
    pub fn routes(self) -> &'static [&'static str] {
        self.row().routes
    }

    /// Returns the method with this index in [`Method::ALL`].
    ///
    /// # Panics
    ///
    /// Panics if `number` is out of range.
    pub fn from_number(number: u16) -> Method {
        Method::ALL[usize::from(number)]
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use prost::Message as _;
    use prost_types::FileDescriptorSet;

    use super::*;

    /// The table includes the methods without a JSON route: health checks and `RangeStream`, which
    /// have none in etcd either, and etch's own `Ledger` service.
    #[test]
    fn the_table_has_each_rpc_of_the_protos_once() {
        let protos = FileDescriptorSet::decode(crate::pb::FILE_DESCRIPTOR_SET).expect("our own");
        let mut wanted = Vec::new();
        for file in &protos.file {
            for service in &file.service {
                for rpc in &service.method {
                    let streaming = match (rpc.client_streaming(), rpc.server_streaming()) {
                        (false, false) => Streaming::Unary,
                        (false, true) => Streaming::Server,
                        (true, _) => Streaming::Bidi,
                    };
                    let path = format!("/{}.{}/{}", file.package(), service.name(), rpc.name());
                    wanted.push((path, streaming));
                }
            }
        }
        let mut found: Vec<(String, Streaming)> =
            Method::ALL.iter().map(|m| (m.path().to_owned(), m.streaming())).collect();
        wanted.sort_by(|a, b| a.0.cmp(&b.0));
        found.sort_by(|a, b| a.0.cmp(&b.0));
        assert_eq!(found, wanted);
    }

    #[test]
    fn each_route_leads_to_one_method() {
        let mut routes = HashSet::new();
        for method in Method::ALL {
            let has_none = ["grpc.health.v1.Health", "etchpb.Ledger"].contains(&method.service())
                || *method == Method::RangeStream;
            assert_eq!(method.routes().is_empty(), has_none, "{}", method.path());
            assert!(method.routes().iter().all(|route| routes.insert(*route)), "{}", method.path());
        }
    }

    #[test]
    fn paths_and_numbers_lead_back_to_their_methods() {
        for &method in Method::ALL {
            assert_eq!(method.path(), format!("/{}/{}", method.service(), method.name()));
            assert_eq!(Method::at(method.path()), Ok(method));
            assert_eq!(Method::from_number(method as u16), method);
        }
        assert_eq!(Method::at("/etcdserverpb.KV/Nothing"), Err(Unknown::Method));
        assert_eq!(Method::at("/none.KV/Range"), Err(Unknown::Service));
        assert_eq!(Method::at("nonsense"), Err(Unknown::Service));
        assert_eq!(Method::at(""), Err(Unknown::Service));
    }
}
