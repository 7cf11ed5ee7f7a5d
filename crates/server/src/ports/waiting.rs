//! Serves the ports of a process with `--auto-join`, `--observer` or `--replica-of` while its member
//! does not: probes, metrics, and the reason why it waits.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use etch_api::{Code, Method};
use etch_member::cluster::outsider::Caller;
use etch_member::cluster::routes::HASH;
use etch_member::metrics::Metrics;
use etch_member::peers::frames;
use etch_rpc::stop::{Clients, StopLimits};
use etch_rpc::{
    CallInfo, Handler, Limits, LocalFuture, MessageStream, Peer, PlainBody, Protocol, Responder,
    Route, Stats, Status, StreamSender, serve_connection,
};
use etch_transcode::{Http1Limits, serve_http1};
use http::request::Parts;
use http::{Request, Response, StatusCode};
use tokio::task::JoinSet;

use super::accept::{self, Accepted, Listener, Slot};
use super::connection::{Established, Opener, either};
use super::failover::{Dismissal, Failover};
use super::peer_http::{read_body, refuse_web_page};
use super::port::PortKind;
use super::{operator, peer};
use crate::console;
use crate::http::{Pages, Settings, error, finish, metrics_page, page, text, unhealthy, whole};
use crate::process::role::Role;
use crate::process::state::MemberPorts;

/// The state shared by the connections that are accepted while no member serves their port.
struct Waiting {
    role: Role,
    /// The metrics while there is no member. Most are 0, so that alerts such as the one for a missing leader fire.
    metrics: Metrics,
    settings: Settings,
    opener: Opener,
    failover: Arc<Failover>,
    limits: Rc<Limits>,
    stats: Stats,
}

/// Serves each port whenever the member does not, until the future is dropped. It needs a local runtime.
pub async fn serve(role: Role, listeners: Vec<Arc<Listener>>, limits: Limits) {
    let process = role.process();
    let metrics = Metrics::new(&process.config);
    role.add_metrics(&metrics);
    let report = process.report.subscribe();
    metrics.add_source(move |metrics| {
        metrics
            .integrity
            .damaged
            .set((report.borrow().state == etch_cluster::State::Damaged).into());
    });
    let settings = Settings::new(&process.config);
    let opener = Opener::new(&process.log);
    let limits = Rc::new(limits);
    let stats = Stats::default();
    let failover = Arc::default();
    let waiting = Rc::new(Waiting { role, metrics, settings, opener, failover, limits, stats });
    let (early, clients) = listeners.into_iter().partition(|l| l.port.kind.opens_early());
    tokio::join!(
        stand_in(&waiting, early, MemberPorts::Early),
        stand_in(&waiting, clients, MemberPorts::All),
    );
}

/// Serves `listeners` whenever the member does not yet serve `ports`. When the member takes over,
/// each connection is closed after its current requests, so that the clients reconnect to the
/// member.
async fn stand_in(waiting: &Rc<Waiting>, listeners: Vec<Arc<Listener>>, ports: MemberPorts) {
    let process = waiting.role.process();
    let mut member_ports = process.member_ports.subscribe();
    let mut connections = JoinSet::new();
    while member_ports.wait_for(|served| *served < ports).await.is_ok() {
        let clients = Clients::new(StopLimits::default());
        let (accepting, mut accepted) =
            accept::without_member(listeners.clone(), process.log.clone(), Arc::clone(&clients));
        let serving = async {
            while let Some(accepted) = accepted.recv().await {
                while connections.try_join_next().is_some() {}
                connections.spawn_local(connection(Rc::clone(waiting), accepted));
            }
        };
        let until_taken = async {
            let _ = member_ports.wait_for(|served| *served >= ports).await;
            clients.close_ports();
        };
        process.stand_ins.fetch_add(1, Ordering::Relaxed);
        tokio::join!(accepting, serving, until_taken);
        process.stand_ins.fetch_sub(1, Ordering::Release);
    }
}

async fn connection(waiting: Rc<Waiting>, accepted: Accepted) {
    let protocol = async |established: Established, kind, slot: Arc<Slot>| {
        let Established { mut io, protocol, peer, secured, .. } = established;
        let dismissal = Rc::new(Dismissal::default());
        let handler = Refuser {
            waiting: Rc::clone(&waiting),
            kind,
            is_tls: secured.is_some(),
            dismissal: Rc::clone(&dismissal),
        };
        if protocol == Protocol::Http2 {
            if kind.has_grpc() && waiting.failover.refuses(&peer, &mut io, true).await {
                return;
            }
            let failover = waiting.failover.goaway(&peer, &dismissal);
            let limits = Rc::clone(&waiting.limits);
            either(serve_connection(io, Rc::new(handler), peer, limits), failover).await;
            return;
        }
        let answer = async |head, body| {
            let _busy = slot.busy();
            let response = handler.respond(&peer, head, body).await;
            dismissal.withhold_response().await;
            response
        };
        // Ignore errors: a failed connection affects only its client.
        either(serve_http1(io, &Http1Limits::default(), &peer.stop, answer), dismissal.happened())
            .await;
    };
    waiting.opener.serve(accepted, false, protocol).await;
}

/// The request handler of one connection while no member serves the port. It answers probes and
/// refuses API calls.
struct Refuser {
    waiting: Rc<Waiting>,
    kind: PortKind,
    is_tls: bool,
    dismissal: Rc<Dismissal>,
}

impl Refuser {
    fn why(&self) -> String {
        format!("the member is not serving ({})", self.waiting.role.process().describe())
    }

    async fn respond(&self, peer: &Peer, head: Parts, body: PlainBody) -> Response<PlainBody> {
        let Waiting { settings, role, .. } = &*self.waiting;
        let response = match self.kind.pages() {
            Pages::Peer => self.peer_page(peer, &head, body).await,
            Pages::Client if !self.is_tls => {
                settings.refuse_host(&head, &role.process().log).or_else(|| self.client_page(&head))
            }
            Pages::Client => self.client_page(&head),
            Pages::Metrics => self.probe_page(&head),
            Pages::Console => Some(console::waiting_page(&head, &self.why())),
            Pages::None => None,
        };
        // Never answer 403 or 410: an etcd peer would conclude that it was removed, and stop.
        let unavailable = || error(StatusCode::SERVICE_UNAVAILABLE, &self.why());
        finish(&head, response.unwrap_or_else(unavailable)).map(whole)
    }

    async fn peer_page(
        &self,
        peer: &Peer,
        head: &Parts,
        body: PlainBody,
    ) -> Option<Response<Bytes>> {
        if let Some(refused) = refuse_web_page(head) {
            return Some(refused);
        }
        let role = &self.waiting.role;
        let path = head.uri.path();
        if operator::has_page(path) {
            if let Role::AutoJoin(join) = role {
                join.current().probers.note(&head.headers);
            }
            return Some(operator::respond(role, None, peer, head, body).await);
        }
        if path == frames::PATH {
            return Some(super::feed::page(role, None, &head.headers));
        }
        if path == HASH {
            // Members that start together wait for each other's hashes.
            let member = role.process().member();
            let member = member.filter(|member| !member.lifecycle.progress().is_ending())?;
            return Some(peer::hash(&member, head, &read_body(body).await.ok()?).await);
        }
        if path.starts_with("/raft") {
            let caller = Caller::of(&head.headers, 0)?;
            role.join()?.current().caller = Some(caller.to_string());
        }
        None
    }

    fn client_page(&self, head: &Parts) -> Option<Response<Bytes>> {
        // Treat `/version` as an API call, since clients of the JSON API request it first.
        if !head.uri.path().starts_with("/v3") && head.uri.path() != "/version" {
            return self.probe_page(head);
        }
        self.dismissal.set();
        let mut response = page(
            "application/json",
            etch_transcode::json::error(Code::Unavailable as u32, &self.why()),
        );
        *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
        Some(response)
    }

    fn probe_page(&self, head: &Parts) -> Option<Response<Bytes>> {
        let role = &self.waiting.role;
        let down = StatusCode::SERVICE_UNAVAILABLE;
        Some(match head.uri.path() {
            "/livez" | "/livez/serializable_read" => text("ok\n".into()),
            "/readyz" => error(
                down,
                &format!("[-]{} failed: {}\n", role.check_name()?, role.process().describe()),
            ),
            "/health" => error(down, &unhealthy(&self.why())),
            "/metrics" => {
                let member = role.process().member();
                metrics_page(member.as_ref().map_or(&self.waiting.metrics, |m| &m.metrics), head)
            }
            _ => return None,
        })
    }
}

impl Handler for Refuser {
    fn route(&self, path: &str) -> Route {
        if self.kind.has_grpc() { Route::in_api(path) } else { Route::UnknownService }
    }

    fn unary(&self, method: u16, _: CallInfo, _: Bytes, reply: Responder) {
        reply.err(match Method::from_number(method) {
            // `Status` targets one specific endpoint, so report the reason instead of sending the
            // client to another member.
            Method::Status => Status::new(Code::Unavailable, self.why()),
            _ => {
                self.dismissal.set();
                Status::NOT_PROCESSED
            }
        });
    }

    fn stream(
        self: Rc<Self>,
        _: u16,
        _: CallInfo,
        _: MessageStream,
        _: StreamSender,
    ) -> LocalFuture<Status> {
        self.dismissal.set();
        Box::pin(async { Status::NOT_PROCESSED })
    }

    fn plain(
        self: Rc<Self>,
        request: Request<PlainBody>,
        peer: Rc<Peer>,
    ) -> LocalFuture<Response<PlainBody>> {
        let (head, body) = request.into_parts();
        Box::pin(async move { self.respond(&peer, head, body).await })
    }

    fn stats(&self) -> &Stats {
        &self.waiting.stats
    }
}
