//! Clients that give up on a put, over gRPC or JSON, and write the key again through another member.
//!
//! A put that has already left its member may still be applied, but only in the term in which it left.
//! So the client asks the member for its term after giving up. An entry of a later term shows that the
//! member has sent the put when the client no longer waited (invariant I13).

use std::collections::HashMap;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use etch_api::internal::decode_entry;
use etch_api::pb::etcdserverpb as pb;
use etch_sim::history::{LogEntry, Operation, Outcome, Request, Response};
use prost::Message as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use crate::ask;
use crate::client::{Client, Link};
use crate::world::{World, lock};

/// The time that a member gets to notice that a client has given up.
const NOTICE_TIME: Duration = Duration::from_millis(100);

/// Writes through `host` until the load phase ends.
pub async fn run(mut client: Client, host: usize) {
    let world = client.world.clone();
    let mut elsewhere = Client::new(&world, client.rng.fork());
    client.home = Some(host);
    elsewhere.home = world.entries().find(|other| *other != host);
    let key = format!("abandoned-{host}");
    let next_put = || ask::put(&key, format!("v{}", world.unique()), 0);
    while world.loading() {
        client.rest().await;
        let put = next_put();
        let process = world.process(host);
        let request = Bytes::from(put.encode_to_vec());
        let has_succeeded = if client.rng.percent(50) {
            put_as_json(&world, host, put).await
        } else {
            client.ask(Request::Put(put)).await.is_some()
        };
        if !has_succeeded {
            let rewrite = elsewhere.ask(Request::Put(next_put()));
            let (term, _) = tokio::join!(term_after_notice(&world, host), rewrite);
            // A restarted replica can have an older term.
            let term = term.filter(|_| world.process(host) == process);
            lock(&world.abandoned).extend(term.map(|term| (request, term)));
            // This limits the writes of unknown outcome, which the checkers must search through.
            while world.loading() && client.ask(Request::Range(ask::get(&key, 0))).await.is_none() {
                client.rest().await;
            }
        }
    }
}

/// Sends a put over HTTP/1.1, and closes the connection at the timeout. Returns whether the put succeeded.
async fn put_as_json(world: &World, host: usize, put: pb::PutRequest) -> bool {
    let address = world.endpoint(host).trim_start_matches("http://");
    let Ok(Ok(mut socket)) = timeout(world.limit, TcpStream::connect(address)).await else {
        return false;
    };
    let [key, value] = [&put.key, &put.value].map(|bytes| STANDARD.encode(bytes));
    let body = format!(r#"{{"key":"{key}","value":"{value}"}}"#);
    let head = format!("POST /v3/kv/put HTTP/1.1\r\nHost: {address}\r\nConnection: close");
    let text = format!("{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    let exchange = async move {
        socket.write_all(text.as_bytes()).await.ok()?;
        let mut answer = String::new();
        socket.read_to_string(&mut answer).await.ok()?;
        answer.split_once(r#""revision":""#)?.1.split_once('"')?.0.parse::<i64>().ok()
    };
    let sent_ns = world.now_ns();
    let revision = timeout(world.limit, exchange).await.ok().flatten();
    let outcome = revision.map_or(Outcome::Unknown, |revision| {
        let header = Some(pb::ResponseHeader { revision, ..Default::default() });
        Outcome::Ok(Response::Put(pb::PutResponse { header, prev_kv: None }))
    });
    let (client, ended_ns) = (world.client_number(), world.now_ns());
    let request = Request::Put(put);
    world.record(Operation { client, member: 0, sent_ns, ended_ns, request, outcome });
    revision.is_some()
}

/// Returns the term of `host` after the process has run for [`NOTICE_TIME`], if it answers.
async fn term_after_notice(world: &World, host: usize) -> Option<u64> {
    let mut link = Link::connect(world, world.endpoint(host), world.limit).await.ok()?;
    let path = "/etcdserverpb.Maintenance/Status";
    // The first answer shows that the process is not paused.
    let _: pb::StatusResponse = link.unary(path, pb::StatusRequest {}, world.limit).await.ok()?;
    sleep(NOTICE_TIME).await;
    let status: pb::StatusResponse =
        link.unary(path, pb::StatusRequest {}, world.limit).await.ok()?;
    Some(status.raft_term)
}

/// Returns a violation for each abandoned put that has entered the log in too late a term.
pub fn judge(world: &World, log: &[LogEntry]) -> Vec<String> {
    let abandoned: HashMap<Bytes, u64> = lock(&world.abandoned).drain(..).collect();
    let violation = |LogEntry { index, term, data, .. }: &LogEntry| {
        let last = abandoned.get(&decode_entry(data).ok()?.body).filter(|last| *last < term)?;
        Some(format!("entry {index} of term {term} is a put that was abandoned in term {last}"))
    };
    log.iter().filter_map(violation).collect()
}
