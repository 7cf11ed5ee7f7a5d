//! HTTP requests that are not for a page: the JSON API on client ports, the console on its own ports, and requests
//! between members on peer ports. They are checked here and passed to their handler. Not here: converting calls
//! (`etch_transcode`), JSON itself.

use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use etch_config::ETCD_VERSION;
use etch_json::Gateway;
use etch_rpc::{Limits, Peer, PlainBody};
use etch_transcode::{Common, JsonHandler, PREFIX};
use http::Response;
use http::request::Parts;
use http_body_util::{BodyExt as _, Full};
use tokio::sync::watch;

use crate::http::{Pages, Secured, redirect};
use crate::net::port::PortKind;
use crate::net::{Net, NetHandler};
use crate::{console, peers};

/// What the gateway has in common for all connections.
pub fn common(limits: &Limits) -> Arc<Common> {
    Arc::new(Common {
        gateway: Gateway::new(),
        version: ETCD_VERSION,
        max_message: limits.max_recv_message,
        grace: limits.call_grace(),
    })
}

/// A connection as the gateway sees it.
pub struct Front {
    net: Rc<Net>,
    pages: Pages,
    peer: Rc<Peer>,
    secured: Option<Secured>,
    json: Option<JsonHandler<NetHandler>>,
}

/// An answer of these bytes.
pub fn whole(body: Bytes) -> PlainBody {
    Box::pin(Full::new(body).map_err(Into::into))
}

impl Front {
    /// For a connection of a port with these pages: only clients and the console have a gateway.
    pub fn new(
        net: Rc<Net>,
        pages: Pages,
        peer: Rc<Peer>,
        secured: Option<Secured>,
        stop: watch::Receiver<bool>,
    ) -> Self {
        let common = match pages {
            Pages::Client => net.member.gateway.clone(),
            Pages::Console => {
                net.member.console.as_ref().map(|console| Arc::clone(&console.common))
            }
            Pages::None | Pages::Metrics | Pages::Peer => None,
        };
        let json = common.map(|common| {
            // Also where gRPC itself is not offered.
            let offer = PortKind::Everything;
            let handler = NetHandler { net: Rc::clone(&net), offer, secured, stop: stop.clone() };
            JsonHandler::new(common, Rc::new(handler), Rc::clone(&peer), stop)
        });
        Self { net, pages, peer, secured, json }
    }

    /// The answer, if the request is for the gateway; the request back, if it is for the pages, with what TLS
    /// says of it.
    pub async fn respond(
        &self,
        mut head: Parts,
        body: PlainBody,
    ) -> Result<Response<PlainBody>, (Parts, PlainBody)> {
        if let Some(refused) = etch_transcode::refuse_path(&head) {
            return Ok(refused);
        }
        head.extensions.extend(self.secured.map(Secured::into_extensions).unwrap_or_default());
        if self.pages == Pages::Peer {
            return peers::pages::respond(&self.net, &self.peer, head, body).await;
        }
        let Some(json) = &self.json else { return Err((head, body)) };
        if self.pages == Pages::Console {
            let Some(console) = &self.net.member.console else { return Err((head, body)) };
            return Ok(console::respond(console, &self.net, &self.peer, json, head, body).await);
        }
        etch_transcode::modernize(&mut head);
        let is_bare = head.uri.path() == PREFIX.trim_end_matches('/');
        if !is_bare && !etch_transcode::is_for_gateway(&head) {
            return Err((head, body));
        }
        let site = &self.net.member.site;
        if let Some(refused) = site.refuse(&head) {
            return Ok(refused.map(whole));
        }
        let mut response = if let Some(page) = site.at_once(&head) {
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
