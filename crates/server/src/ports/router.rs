//! Routes the requests of a connection: gRPC to the services, and HTTP to the JSON API, the
//! console, the requests between members, or the pages. The two meet here because the JSON API
//! makes gRPC calls, and gRPC connections carry HTTP requests.

use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use etch_api::Method;
use etch_config::{Config, ETCD_VERSION};
use etch_member::Member;
use etch_rpc::{
    CallInfo, Handler, Limits, LocalFuture, MessageStream, Peer, PlainBody, Responder, Route,
    Stats, Status, StreamSender,
};
use etch_transcode::json::Gateway;
use etch_transcode::{Common, JsonHandler, PREFIX, Uploads};
use futures_util::FutureExt as _;
use http::Response;
use http::request::Parts;

use super::failover::{Dismissal, Failover};
use super::peer;
use super::peer_http::refuse_web_page;
use super::port::PortKind;
use crate::calls::NetThreadState;
use crate::console::{self, Console};
use crate::http::{Pages, Settings, Site, TlsInfo, redirect, whole};
use crate::memory::share_of_uploads;
use crate::services;
use crate::shared::Shared;

/// The state of the HTTP (non-gRPC) endpoints, shared by all threads.
pub struct HttpApis {
    /// Health, metrics and the other pages.
    pub site: Site<Arc<Member>>,
    /// The console, if it has a port.
    pub console: Option<Console>,
    /// The JSON API, if client ports or the console need it.
    json: Option<Arc<Common>>,
    /// `--enable-grpc-gateway`.
    clients_have_json: bool,
    pub(super) failover: Arc<Failover>,
}

impl HttpApis {
    /// Builds the endpoints that the flags enable.
    pub fn new(config: &Config, shared: &Shared, limits: &Limits) -> Self {
        let member = &shared.member;
        let metrics = Arc::clone(&member.metrics);
        let log = member.log.clone();
        let console = Console::new(config);
        let clients_have_json = config.enable_grpc_gateway;
        let json = (clients_have_json || console.is_some()).then(|| {
            Arc::new(Common {
                gateway: Gateway::new(),
                version: ETCD_VERSION,
                max_message: limits.max_recv_message,
                uploads: Uploads::new(share_of_uploads(config.memory_limit)),
            })
        });
        let memory = Arc::clone(&shared.memory);
        let mut site = Site::new(Arc::clone(member), metrics, memory, log, Settings::new(config));
        site.role = Some(shared.role.clone());
        Self { site, console, json, clients_have_json, failover: Arc::default() }
    }
}

/// The request handler of one connection.
#[derive(Clone)]
pub struct NetHandler {
    /// The state of the network thread.
    pub net: Rc<NetThreadState>,
    /// The pages, the JSON API and the console.
    pub apis: Arc<HttpApis>,
    /// The services of the port.
    pub kind: PortKind,
    /// The result of the TLS handshake, if there was one.
    pub secured: Option<TlsInfo>,
    /// Signals that the client should move to another member. `None` on ports without the client
    /// API, such as the console's.
    pub(super) dismissal: Option<Rc<Dismissal>>,
}

impl Handler for NetHandler {
    fn route(&self, path: &str) -> Route {
        if self.kind.has_grpc() { Route::in_api(path) } else { Route::UnknownService }
    }

    fn unary(&self, method: u16, call: CallInfo, message: Bytes, reply: Responder) {
        let dismiss = || self.dismissal.iter().for_each(|dismissal| dismissal.set());
        services::unary(&self.net, Method::from_number(method), call, message, reply, dismiss);
    }

    fn only_waits(&self, method: u16) -> bool {
        etch_rpc::stop::only_waits(Method::from_number(method))
    }

    fn batch_end(&self) {
        self.net.schedule_flush();
    }

    fn stream(
        self: Rc<Self>,
        method: u16,
        call: CallInfo,
        messages: MessageStream,
        sender: StreamSender,
    ) -> LocalFuture<Status> {
        let net = Rc::clone(&self.net);
        let serving = services::stream(net, Method::from_number(method), call, messages, sender);
        Box::pin(serving.inspect(move |status| {
            if let Some(dismissal) = &self.dismissal
                && *status == Status::NOT_PROCESSED
            {
                dismissal.set();
            }
        }))
    }

    fn plain(
        self: Rc<Self>,
        request: http::Request<PlainBody>,
        peer: Rc<Peer>,
    ) -> LocalFuture<Response<PlainBody>> {
        Box::pin(async move {
            let pages = self.kind.pages();
            let router = HttpRouter::new(NetHandler::clone(&self), peer);
            let (head, body) = request.into_parts();
            match router.respond(head, body).await {
                Ok(response) => response,
                Err((head, _)) => self.apis.site.respond(pages, &head).await.map(whole),
            }
        })
    }

    fn stats(&self) -> &Stats {
        &self.net.rpc
    }
}

/// The router of one connection's plain HTTP requests.
pub struct HttpRouter {
    handler: NetHandler,
    peer: Rc<Peer>,
    json: Option<JsonHandler<NetHandler>>,
}

impl HttpRouter {
    /// A router for one connection. Only client and console ports have the JSON gateway.
    pub fn new(handler: NetHandler, peer: Rc<Peer>) -> Self {
        let has_json = match handler.kind.pages() {
            Pages::Client => handler.apis.clients_have_json,
            Pages::Console => true,
            Pages::None | Pages::Metrics | Pages::Peer => false,
        };
        let json = handler.apis.json.clone().filter(|_| has_json).map(|common| {
            // The gateway makes gRPC calls even on a port that does not serve gRPC.
            let calls = Rc::new(NetHandler { kind: PortKind::Everything, ..handler.clone() });
            JsonHandler::new(common, calls, Rc::clone(&peer))
        });
        Self { handler, peer, json }
    }

    /// Answers a request for the gateway, the console or the peer API. A request for the pages is returned, with the
    /// TLS details in its extensions.
    pub async fn respond(
        &self,
        mut head: Parts,
        body: PlainBody,
    ) -> Result<Response<PlainBody>, (Parts, PlainBody)> {
        if let Some(refused) = etch_transcode::refuse_path(&head) {
            return Ok(refused);
        }
        let NetHandler { net, apis, kind, secured, .. } = &self.handler;
        head.extensions.extend(secured.map(TlsInfo::into_extensions).unwrap_or_default());
        if *kind == PortKind::Peer {
            if let Some(refused) = refuse_web_page(&head) {
                return Ok(refused.map(whole));
            }
            return peer::respond(net, &self.peer, head, body).await;
        }
        let Some(json) = &self.json else { return Err((head, body)) };
        if *kind == PortKind::Console {
            let Some(console) = &apis.console else { return Err((head, body)) };
            return Ok(console::respond(console, net, &self.peer, json, head, body).await);
        }
        etch_transcode::modernize(&mut head);
        let is_bare = head.uri.path() == PREFIX.trim_end_matches('/');
        if !is_bare && !etch_transcode::is_for_gateway(&head) {
            return Err((head, body));
        }
        let site = &apis.site;
        if let Some(refused) = site.refuse(&head) {
            return Ok(refused.map(whole));
        }
        let mut response = if let Some(page) = site.before_routing(&head) {
            page.map(whole)
        } else if is_bare {
            redirect(&head, PREFIX).map(whole)
        } else {
            json.respond(&mut head, body).await
        };
        site.allow_origin(&head, response.headers_mut());
        Ok(response)
    }
}
