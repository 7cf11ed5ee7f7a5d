//! The pages of a member in each possible state.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use etch_api::ETCD_VERSION;
use etch_config::Config;
use etch_member::metrics::Metrics;
use etch_os::logging::Logger;
use etch_raft_node::{Progress, RaftStatus};
use http::{Request, Response};

use super::pages::{Alarm, CheckError, Member, MemberInfo};
use super::*;

#[derive(Clone)]
struct Fake {
    leader: u64,
    learner: bool,
    alarms: Vec<Alarm>,
    serializable: Result<(), CheckError>,
    /// The result of a linearizable read. With `None`, the read never completes.
    linearizable: Option<Result<(), CheckError>>,
    version: Option<&'static str>,
}

const HEALTHY: Fake = Fake {
    leader: 1,
    learner: false,
    alarms: Vec::new(),
    serializable: Ok(()),
    linearizable: Some(Ok(())),
    version: Some("3.7.0"),
};

impl Member for Fake {
    fn leader(&self) -> u64 {
        self.leader
    }

    fn is_learner(&self) -> bool {
        self.learner
    }

    fn alarms(&self) -> Vec<Alarm> {
        self.alarms.clone()
    }

    fn serializable_read(&self) -> Result<(), CheckError> {
        self.serializable.clone()
    }

    async fn linearizable_read(&self) -> Result<(), CheckError> {
        match &self.linearizable {
            Some(result) => result.clone(),
            None => std::future::pending().await,
        }
    }

    fn cluster_version(&self) -> Option<String> {
        self.version.map(str::to_owned)
    }

    fn storage_version(&self) -> Option<String> {
        self.version.map(str::to_owned)
    }

    fn cluster_id(&self) -> u64 {
        0x9c7d_1ab7_e21c_2e2f
    }

    fn auth_is_on(&self) -> bool {
        true
    }

    fn term(&self) -> u64 {
        2
    }

    async fn raft(&self) -> Option<RaftStatus> {
        let progress =
            |id, state: &str| Progress { id, matched: 9, next: 10, state: state.to_owned() };
        self.linearizable.is_some().then(|| RaftStatus {
            id: 1,
            term: 2,
            vote: 1,
            commit: 10,
            leader: self.leader,
            role: "StateLeader",
            applied: 9,
            progress: vec![progress(1, "StateReplicate"), progress(0xab, "StateProbe")],
            successor: 0xab,
        })
    }

    fn members(&self) -> Vec<MemberInfo> {
        let default = MemberInfo {
            id: 543_920_851_605_942_143,
            peer_urls: vec!["http://127.0.0.1:17002".into()],
            name: "a&b".into(),
            client_urls: vec!["http://127.0.0.1:17001".into()],
            is_learner: false,
        };
        let learner = MemberInfo {
            id: 2,
            peer_urls: vec!["http://a:1".into()],
            is_learner: true,
            ..MemberInfo::default()
        };
        vec![learner, default]
    }
}

fn settings() -> Settings {
    let any = BTreeSet::from(["*".to_owned()]);
    Settings {
        cors: BTreeSet::new(),
        hosts: own_hosts(&Config::default()),
        host_whitelist: any,
        pprof: false,
        read_timeout: Duration::from_secs(7),
        command_line: vec!["etcd".into(), "--name=\"x\"".into()],
        refuses_common_names: true,
    }
}

fn site(member: &Fake, settings: Settings) -> Site<Fake> {
    let metrics = Arc::new(Metrics::new(&Config::default()));
    let memory = Arc::new(crate::memory::Memory::new(u64::MAX));
    Site::new(member.clone(), metrics, memory, Logger::discard(), settings)
}

async fn ask(pages: &Site<Fake>, method: &str, path: &str) -> Response<Bytes> {
    let request = Request::builder().method(method).uri(path).header("host", "localhost:2379");
    let (head, ()) = request.body(()).expect("a request").into_parts();
    pages.respond(Pages::Client, &head).await
}

fn body(response: &Response<Bytes>) -> &str {
    std::str::from_utf8(response.body()).expect("UTF-8")
}

fn header<'a>(response: &'a Response<Bytes>, name: &str) -> &'a str {
    response.headers().get(name).map_or("", |value| value.to_str().expect("text"))
}

/// A member in some state, a path, and the status and the body that it answers with.
type Case = (Fake, &'static str, u16, &'static str);

#[tokio::test(start_paused = true)]
async fn health_is_as_etcd_says_it() {
    let cases: Vec<Case> = vec![
        (HEALTHY, "/health", 200, r#"{"health":"true","reason":""}"#),
        (
            Fake { leader: 0, ..HEALTHY },
            "/health",
            503,
            "{\"health\":\"false\",\"reason\":\"RAFT NO LEADER\"}\n",
        ),
        (
            Fake { leader: 0, ..HEALTHY },
            "/health?serializable=true",
            200,
            r#"{"health":"true","reason":""}"#,
        ),
        (
            Fake { alarms: vec![Alarm::NoSpace], ..HEALTHY },
            "/health",
            503,
            "{\"health\":\"false\",\"reason\":\"ALARM NOSPACE\"}\n",
        ),
        (
            Fake { alarms: vec![Alarm::NoSpace], ..HEALTHY },
            "/health?exclude=NOSPACE",
            200,
            r#"{"health":"true","reason":""}"#,
        ),
        (
            Fake { alarms: vec![Alarm::NoSpace, Alarm::Corrupt], ..HEALTHY },
            "/health?exclude=NOSPACE",
            503,
            "{\"health\":\"false\",\"reason\":\"ALARM CORRUPT\"}\n",
        ),
        (
            Fake { alarms: vec![Alarm::NoSpace, Alarm::Corrupt], ..HEALTHY },
            "/health?exclude=NOSPACE&exclude=CORRUPT",
            200,
            r#"{"health":"true","reason":""}"#,
        ),
        (
            Fake { linearizable: Some(Err(CheckError::ReadFailed("\"no\"".into()))), ..HEALTHY },
            "/health",
            503,
            "{\"health\":\"false\",\"reason\":\"RANGE ERROR:\\\"no\\\"\"}\n",
        ),
        (
            Fake { linearizable: None, ..HEALTHY },
            "/health",
            503,
            "{\"health\":\"false\",\"reason\":\"RANGE ERROR:etcdserver: request timed out\"}\n",
        ),
        (
            Fake { linearizable: None, ..HEALTHY },
            "/health?serializable=true",
            200,
            r#"{"health":"true","reason":""}"#,
        ),
        (HEALTHY, "/livez", 200, "ok\n"),
        (HEALTHY, "/livez?verbose", 200, "[+]serializable_read ok\nok\n"),
        (Fake { leader: 0, linearizable: None, ..HEALTHY }, "/livez", 200, "ok\n"),
        (
            Fake { serializable: Err(CheckError::ReadFailed("broken".into())), ..HEALTHY },
            "/livez",
            503,
            "[-]serializable_read failed: broken\n\n",
        ),
        (HEALTHY, "/livez/serializable_read?verbose=true", 200, "[+]serializable_read ok\nok\n"),
        (HEALTHY, "/livez/linearizable_read", 404, "404 page not found\n"),
        (HEALTHY, "/livezx", 404, "404 page not found\n"),
        (HEALTHY, "/readyz", 200, "ok\n"),
        (
            HEALTHY,
            "/readyz?verbose",
            200,
            "[+]data_corruption ok\n[+]serializable_read ok\n[+]linearizable_read ok\n[+]non_learner ok\nok\n",
        ),
        (
            Fake { alarms: vec![Alarm::Corrupt], learner: true, ..HEALTHY },
            "/readyz",
            503,
            "[-]data_corruption failed: alarm activated: CORRUPT\n[+]serializable_read ok\n\
             [+]linearizable_read ok\n[-]non_learner failed: not supported for learner\n\n",
        ),
        (
            Fake { alarms: vec![Alarm::Corrupt], learner: true, ..HEALTHY },
            "/readyz?exclude=data_corruption&exclude=non_learner&exclude=nothing&verbose",
            200,
            "[+]serializable_read ok\n[+]linearizable_read ok\nok\n",
        ),
        (Fake { alarms: vec![Alarm::NoSpace], ..HEALTHY }, "/readyz/data_corruption", 200, "ok\n"),
        (
            Fake { linearizable: None, ..HEALTHY },
            "/readyz/linearizable_read",
            503,
            "[-]linearizable_read failed: etcdserver: request timed out\n\n",
        ),
        (HEALTHY, "/readyz/nope", 404, "404 page not found\n"),
        (HEALTHY, "/readyz/", 404, "404 page not found\n"),
    ];
    for (member, path, status, text) in cases {
        let response = ask(&site(&member, settings()), "GET", path).await;
        assert_eq!((response.status().as_u16(), body(&response)), (status, text), "{path}");
        assert_eq!(header(&response, "content-type"), "text/plain; charset=utf-8", "{path}");
        assert_eq!(header(&response, "content-length"), text.len().to_string());
        let guessed = path.starts_with("/health") && status == 200;
        assert_eq!(header(&response, "x-content-type-options").is_empty(), guessed, "{path}");
        assert_eq!(header(&response, "access-control-allow-origin"), "*");
    }
}

#[tokio::test]
async fn checks_are_counted() {
    let member = Fake { learner: true, ..HEALTHY };
    let pages = site(&member, settings());
    ask(&pages, "GET", "/health").await;
    ask(&pages, "GET", "/readyz").await;
    ask(&pages, "GET", "/readyz/non_learner").await;
    let response = ask(&pages, "GET", "/metrics").await;
    let text = body(&response);
    for line in [
        "etcd_server_health_success 1",
        "etcd_server_health_failures 0",
        "etcd_server_healthcheck{name=\"non_learner\",type=\"readyz\"} 0",
        "etcd_server_healthchecks_total{name=\"non_learner\",status=\"error\",type=\"readyz\"} 2",
        "etcd_server_healthchecks_total{name=\"serializable_read\",status=\"success\",type=\"readyz\"} 1",
        "promhttp_metric_handler_requests_in_flight 1",
    ] {
        assert!(text.lines().any(|l| l == line), "{line}");
    }
    assert_eq!(
        header(&response, "content-type"),
        "text/plain; version=0.0.4; charset=utf-8; escaping=underscores"
    );
}

#[tokio::test]
async fn metrics_are_compressed_if_the_client_accepts_gzip() {
    let all = site(&HEALTHY, settings());
    let request = Request::builder().uri("/metrics").header("accept-encoding", "gzip");
    let head = request.body(()).expect("a request").into_parts().0;
    let response = all.respond(Pages::Client, &head).await;
    assert_eq!(header(&response, "content-encoding"), "gzip");
    assert!(response.body().starts_with(&[0x1f, 0x8b]) && response.body().len() < 20_000);
    let plain = ask(&all, "GET", "/metrics").await;
    assert_eq!(header(&plain, "content-encoding"), "");
}

#[tokio::test]
async fn the_other_pages_are_etcds() {
    let all = site(&HEALTHY, settings());
    let version =
        format!(r#"{{"etcdserver":"{ETCD_VERSION}","etcdcluster":"3.7.0","storage":"3.7.0"}}"#);
    for (path, status, kind, text) in [
        ("/version", 200, "application/json", version.as_str()),
        ("/%76ersion", 200, "application/json", version.as_str()),
        ("/livez/serializable%5Fread", 200, "text/plain; charset=utf-8", "ok\n"),
        ("/livez%2Fserializable_read", 404, "text/plain; charset=utf-8", "404 page not found\n"),
        ("/debug/pprof", 404, "text/plain; charset=utf-8", "404 page not found\n"),
        ("/version/", 404, "text/plain; charset=utf-8", "404 page not found\n"),
        ("/", 404, "text/plain; charset=utf-8", "404 page not found\n"),
        ("/v2keys", 404, "text/plain; charset=utf-8", "404 page not found\n"),
        ("/members", 404, "text/plain; charset=utf-8", "404 page not found\n"),
        ("/debug/pprof/", 404, "text/plain; charset=utf-8", "404 page not found\n"),
        (
            "//health",
            307,
            "text/html; charset=utf-8",
            "<a href=\"/health\">Temporary Redirect</a>.\n\n",
        ),
    ] {
        let response = ask(&all, "GET", path).await;
        let got = (response.status().as_u16(), header(&response, "content-type"), body(&response));
        assert_eq!(got, (status, kind, text), "{path}");
    }
    let young = site(&Fake { version: None, ..HEALTHY }, settings());
    let response = ask(&young, "GET", "/version").await;
    assert_eq!(
        body(&response),
        format!(
            r#"{{"etcdserver":"{ETCD_VERSION}","etcdcluster":"not_decided","storage":"unknown"}}"#
        )
    );
    let vars = ask(&all, "GET", "/debug/vars").await;
    let vars: serde_json::Value = serde_json::from_str(body(&vars)).expect("JSON");
    assert_eq!(vars["cmdline"][1], "--name=\"x\"");
    assert_eq!(
        vars["raft.status"].to_string(),
        "{\"applied\":9,\"commit\":10,\"id\":\"1\",\"lead\":\"1\",\"leadtransferee\":\"ab\",\"progress\":\
         {\"1\":{\"match\":9,\"next\":10,\"state\":\"StateReplicate\"},\
         \"ab\":{\"match\":9,\"next\":10,\"state\":\"StateProbe\"}},\
         \"raftState\":\"StateLeader\",\"term\":2,\"vote\":\"1\"}"
    );
    let stopped = site(&Fake { linearizable: None, ..HEALTHY }, settings());
    assert!(body(&ask(&stopped, "GET", "/debug/vars").await).contains("\"raft.status\": null,"));
}

#[cfg(feature = "pprof")]
#[tokio::test]
async fn profiles_are_served_when_enabled() {
    let profiling = site(&HEALTHY, Settings { pprof: true, ..settings() });
    let without_slash = ask(&profiling, "GET", "/debug/pprof").await;
    assert_eq!(
        (without_slash.status().as_u16(), header(&without_slash, "location")),
        (307, "/debug/pprof/")
    );
    assert_eq!(ask(&profiling, "GET", "/debug/pprof/heap").await.status(), 404);
    let profile = ask(&profiling, "GET", "/debug/pprof/profile?seconds=1").await;
    assert_eq!(profile.headers()["content-type"], "application/octet-stream");
    assert!(body(&ask(&profiling, "GET", "/debug/pprof/").await).contains("cmdline"));
}

#[cfg(feature = "pprof")]
#[test]
fn profiles_are_also_served_at_the_log_level_of_debug() {
    let has_profiles = |config: Config| Settings::new(&config).pprof;
    assert!(!has_profiles(Config::default()));
    assert!(has_profiles(Config { enable_pprof: true, ..Config::default() }));
    assert!(has_profiles(Config { log_level: "debug".into(), ..Config::default() }));
}

#[tokio::test]
async fn other_methods_get_405_with_allow() {
    let pages = site(&HEALTHY, settings());
    for path in ["/health", "/livez", "/readyz/non_learner", "/version", "/debug/vars"] {
        for method in ["POST", "PUT", "HEAD"] {
            let response = ask(&pages, method, path).await;
            assert_eq!((response.status().as_u16(), header(&response, "allow")), (405, "GET"));
            let text = if method == "HEAD" { "" } else { "Method Not Allowed\n" };
            assert_eq!(body(&response), text);
            assert_eq!(header(&response, "content-length"), "19");
        }
        let response = ask(&pages, "OPTIONS", path).await;
        assert_eq!((response.status().as_u16(), body(&response)), (200, ""));
        assert_eq!(
            header(&response, "access-control-allow-methods"),
            "POST, GET, OPTIONS, PUT, DELETE"
        );
    }
    assert_eq!(ask(&pages, "POST", "/metrics").await.status(), 200);
    assert_eq!(ask(&pages, "POST", "/nothing").await.status(), 404);
}

#[tokio::test]
async fn other_hosts_and_origins_are_not_allowed() {
    let list = |text: &str| BTreeSet::from([text.to_owned()]);
    let own = site(&HEALTHY, Settings { host_whitelist: list("example.org"), ..settings() });
    assert_eq!(ask(&own, "GET", "/health").await.status(), 421);
    assert_eq!(ask(&own, "GET", "http://example.org:2379/health").await.status(), 200);
    let origins = site(&HEALTHY, Settings { cors: list("http://o:1"), ..settings() });
    let from = |origin: &str| {
        let request = Request::builder().uri("/health").header("origin", origin);
        request.body(()).expect("a request").into_parts().0
    };
    let known = origins.respond(Pages::Client, &from("http://o:1")).await;
    assert_eq!(header(&known, "access-control-allow-origin"), "http://o:1");
    let unknown = origins.respond(Pages::Client, &from("http://o:2")).await;
    assert_eq!(header(&unknown, "access-control-allow-origin"), "");
}

#[tokio::test]
async fn tls_skips_the_host_check_and_json_refuses_named_certificates() {
    let hosts = BTreeSet::from(["example.org".to_owned()]);
    let own = site(&HEALTHY, Settings { host_whitelist: hosts, ..settings() });
    let over = |path: &str, secured: TlsInfo| {
        let mut head = Request::new(()).into_parts().0;
        head.uri = path.parse().expect("a path");
        head.extensions.insert(secured);
        head
    };
    for (path, named, status) in [
        ("/health", false, 200),
        ("/health", true, 200),
        ("/v3/x", true, 400),
        ("/v3/x", false, 404),
    ] {
        let answer = own.respond(Pages::Client, &over(path, TlsInfo { named })).await;
        assert_eq!(answer.status(), status, "{path} {named}");
    }
}

/// A member that was added to a cluster of one asks for the list, and there is no quorum until it has joined.
#[tokio::test(start_paused = true)]
async fn i15243_members_are_listed_without_a_majority() {
    let pages = site(&Fake { linearizable: None, ..HEALTHY }, settings());
    let request = Request::get("/members").body(()).expect("a request").into_parts().0;
    let answer = pages.respond(Pages::Peer, &request);
    let answer = tokio::time::timeout(Duration::from_secs(1), answer).await;
    assert!(
        body(&answer.expect("founders wait no longer")).starts_with("[{\"id\":543920851605942143,")
    );
}

#[tokio::test]
async fn peer_and_metrics_ports_have_their_own_pages() {
    let pages = site(&HEALTHY, settings());
    let parts = |method: &str, path: &str| {
        Request::builder().method(method).uri(path).body(()).expect("a request").into_parts().0
    };
    let members = pages.respond(Pages::Peer, &parts("GET", "/members")).await;
    assert_eq!(header(&members, "x-etcd-cluster-id"), "9c7d1ab7e21c2e2f");
    assert_eq!(
        body(&members),
        "[{\"id\":543920851605942143,\"peerURLs\":[\"http://127.0.0.1:17002\"],\
         \"name\":\"a\\u0026b\",\"clientURLs\":[\"http://127.0.0.1:17001\"]},\
         {\"id\":2,\"peerURLs\":[\"http://a:1\"],\"isLearner\":true}]\n"
    );
    assert_eq!(pages.respond(Pages::Peer, &parts("POST", "/members")).await.status(), 405);
    assert_eq!(pages.respond(Pages::Peer, &parts("GET", "/version")).await.status(), 200);
    for path in ["/health", "/metrics", "/members/", "/raft", "/"] {
        assert_eq!(pages.respond(Pages::Peer, &parts("GET", path)).await.status(), 404, "{path}");
    }
    assert_eq!(pages.respond(Pages::None, &parts("GET", "/health")).await.status(), 404);
    for (path, status) in [("/metrics", 200), ("/health", 200), ("/readyz", 200), ("/version", 404)]
    {
        let response = pages.respond(Pages::Metrics, &parts("GET", path)).await;
        assert_eq!(response.status().as_u16(), status, "{path}");
        assert_eq!(header(&response, "access-control-allow-origin"), "");
    }
}
