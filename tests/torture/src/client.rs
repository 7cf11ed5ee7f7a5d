//! A gRPC client that sends requests with a timeout, and records their outcomes in the history.

use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use etch_api::pb::etcdserverpb as pb;
use etch_sim::history::{Operation, Outcome, Request, Response};
use etch_sim::rng::Rng;
use http::uri::PathAndQuery;
use prost::Message;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::client::Grpc;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status, Streaming};
use tonic_prost::ProstCodec;

use crate::world::World;

/// The maximum response size, which is larger than any response in a run.
const MESSAGE_MAX: usize = 512 << 20;

/// A gRPC connection and its auth token.
pub struct Link {
    grpc: Grpc<Channel>,
    token: Option<AsciiMetadataValue>,
}

impl Link {
    /// Connects to `endpoint` with the timeout `limit`.
    pub async fn connect(world: &World, endpoint: &str, limit: Duration) -> anyhow::Result<Link> {
        let endpoint = Endpoint::from_shared(endpoint.to_owned())?.connect_timeout(limit);
        let channel = timeout(limit, endpoint.connect())
            .await
            .map_err(|_| anyhow!("connecting took too long"))??;
        let token = world.token().and_then(|token| token.parse().ok());
        Ok(Link { token, grpc: Grpc::new(channel).max_decoding_message_size(MESSAGE_MAX) })
    }

    fn request<Q>(&self, message: Q) -> tonic::Request<Q> {
        let mut request = tonic::Request::new(message);
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.clone());
        }
        request
    }

    /// Makes a unary call.
    pub async fn unary<Q, A>(
        &mut self,
        path: &'static str,
        request: Q,
        limit: Duration,
    ) -> Result<A, Status>
    where
        Q: Message + Send + Sync + 'static,
        A: Message + Default + Send + Sync + 'static,
    {
        let call = async {
            self.grpc.ready().await.map_err(|e| Status::unavailable(e.to_string()))?;
            let mut request = self.request(request);
            request.set_timeout(limit);
            let path = PathAndQuery::from_static(path);
            self.grpc.unary(request, path, ProstCodec::<Q, A>::default()).await
        };
        timed(limit, call).await.map(tonic::Response::into_inner)
    }

    /// Makes a server-streaming call, and collects the responses.
    pub async fn gather<Q, A>(
        &mut self,
        path: &'static str,
        request: Q,
        limit: Duration,
    ) -> Result<Vec<A>, Status>
    where
        Q: Message + Send + Sync + 'static,
        A: Message + Default + Send + Sync + 'static,
    {
        timed(limit, async {
            self.grpc.ready().await.map_err(|e| Status::unavailable(e.to_string()))?;
            let path = PathAndQuery::from_static(path);
            let codec = ProstCodec::<Q, A>::default();
            let answer = self.grpc.server_streaming(self.request(request), path, codec).await?;
            let mut stream = answer.into_inner();
            let mut all = Vec::new();
            while let Some(one) = stream.message().await? {
                all.push(one);
            }
            Ok(all)
        })
        .await
    }

    /// Opens a bidirectional stream and sends `first` at once, because a server may withhold its
    /// response headers until the first request.
    pub async fn stream<Q, A>(
        &mut self,
        path: &'static str,
        first: Q,
        limit: Duration,
    ) -> Result<(mpsc::Sender<Q>, Streaming<A>), Status>
    where
        Q: Message + Send + Sync + 'static,
        A: Message + Default + Send + Sync + 'static,
    {
        let (sender, receiver) = mpsc::channel(16);
        sender.try_send(first).map_err(|_| Status::internal("a new channel has room"))?;
        let call = async {
            self.grpc.ready().await.map_err(|e| Status::unavailable(e.to_string()))?;
            let mut request = self.request(ReceiverStream::new(receiver));
            request
                .metadata_mut()
                .insert("hasleader", "true".parse().expect("is a header's value"));
            let path = PathAndQuery::from_static(path);
            self.grpc.streaming(request, path, ProstCodec::<Q, A>::default()).await
        };
        let answers = timed(limit, call).await?.into_inner();
        Ok((sender, answers))
    }
}

async fn timed<T>(
    limit: Duration,
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    timeout(limit, call)
        .await
        .unwrap_or_else(|_| Err(Status::deadline_exceeded("the client's time limit")))
}

/// A client that records its requests in the history.
pub struct Client {
    /// The state shared by all clients of the run.
    pub world: Arc<World>,
    /// The client's random number generator.
    pub rng: Rng,
    /// The host to which this client is pinned. With `None`, each new connection picks a random
    /// host.
    pub home: Option<usize>,
    number: u32,
    /// The open connection, and the index of its host.
    open: Option<(Link, usize)>,
}

impl Client {
    /// A new client, not connected yet.
    pub fn new(world: &Arc<World>, rng: Rng) -> Self {
        let number = world.client_number();
        Self { world: Arc::clone(world), rng, home: None, number, open: None }
    }

    /// Sends a request with the run's default timeout. See [`Client::ask_within`].
    pub async fn ask(&mut self, request: Request) -> Option<Response> {
        self.ask_within(request, self.world.limit).await
    }

    /// Pauses between two requests for a random time, from 1 ms up to the run's maximum pause.
    pub async fn rest(&mut self) {
        let pause = self.rng.between(1, self.world.pause);
        sleep(Duration::from_millis(pause)).await;
    }

    async fn connect(&mut self, limit: Duration) -> Option<(Link, usize)> {
        let host = self.home.unwrap_or_else(|| self.world.any_host(&mut self.rng));
        Some((Link::connect(&self.world, self.world.entry(host), limit).await.ok()?, host))
    }

    /// Sends a request and records its outcome. Returns `None` on any failure. If connecting fails,
    /// nothing is recorded.
    pub async fn ask_within(&mut self, request: Request, limit: Duration) -> Option<Response> {
        let (mut link, host) = match self.open.take() {
            Some(open) => open,
            None => match self.connect(limit).await {
                Some(open) => open,
                None => {
                    sleep(Duration::from_millis(self.rng.between(10, 40))).await;
                    return None;
                }
            },
        };
        let stream = self.rng.percent(30);
        let process = self.world.process(host);
        let sent_ns = self.world.now_ns();
        let result = send(&mut link, request.clone(), limit, stream).await;
        let ended_ns = self.world.now_ns();
        let client = self.number;
        let (keeps_link, outcome) = match &result {
            Ok(response) => {
                self.world.saw(revision_of(response));
                (true, Outcome::Ok(response.clone()))
            }
            Err(status) => match Outcome::failed(status.message()) {
                // After an unknown outcome the client takes a new number, and usually a new connection.
                Outcome::Unknown => {
                    self.number = self.world.client_number();
                    (
                        status.code() == Code::DeadlineExceeded && self.rng.percent(40),
                        Outcome::Unknown,
                    )
                }
                outcome => (true, outcome),
            },
        };
        self.open = keeps_link.then_some((link, host));
        let member = match self.world.front.get() {
            None if !self.world.has_replicas() => self.world.answered_by(host, process),
            // The proxy may serve this read from its cache, with the header of an earlier response.
            Some(_) if matches!(&request, Request::Range(q) if q.serializable && q.revision == 0) => {
                self.world.unique()
            }
            _ => self.world.named_by(result.as_ref().ok().and_then(Response::header), sent_ns),
        };
        self.world.record(Operation { client, member, sent_ns, ended_ns, request, outcome });
        result.ok()
    }
}

/// Sends a request with the matching RPC. If `stream` is set, a range uses `RangeStream` where
/// possible.
async fn send(
    link: &mut Link,
    request: Request,
    limit: Duration,
    stream: bool,
) -> Result<Response, Status> {
    Ok(match request {
        Request::Range(q) if stream && can_stream(&q) => {
            let parts = link.gather("/etcdserverpb.KV/RangeStream", q, limit).await?;
            Response::Range(join(parts))
        }
        Request::Range(q) => Response::Range(link.unary("/etcdserverpb.KV/Range", q, limit).await?),
        Request::Put(q) => Response::Put(link.unary("/etcdserverpb.KV/Put", q, limit).await?),
        Request::DeleteRange(q) => {
            Response::DeleteRange(link.unary("/etcdserverpb.KV/DeleteRange", q, limit).await?)
        }
        Request::Txn(q) => Response::Txn(link.unary("/etcdserverpb.KV/Txn", q, limit).await?),
        Request::Compact(q) => {
            Response::Compact(link.unary("/etcdserverpb.KV/Compact", q, limit).await?)
        }
        Request::LeaseGrant(q) => {
            Response::LeaseGrant(link.unary("/etcdserverpb.Lease/LeaseGrant", q, limit).await?)
        }
        Request::LeaseRevoke(q) => {
            Response::LeaseRevoke(link.unary("/etcdserverpb.Lease/LeaseRevoke", q, limit).await?)
        }
        Request::LeaseTimeToLive(q) => Response::LeaseTimeToLive(
            link.unary("/etcdserverpb.Lease/LeaseTimeToLive", q, limit).await?,
        ),
        Request::LeaseKeepAlive(q) => Response::LeaseKeepAlive(keep_alive(link, q, limit).await?),
        Request::Defragment => {
            let path = "/etcdserverpb.Maintenance/Defragment";
            let _: pb::DefragmentResponse =
                link.unary(path, pb::DefragmentRequest {}, limit).await?;
            Response::Defragment
        }
        Request::HashKv(q) => {
            Response::HashKv(link.unary("/etcdserverpb.Maintenance/HashKV", q, limit).await?)
        }
    })
}

/// Whether `RangeStream` supports this request. It allows neither sorting nor revision filters.
fn can_stream(q: &pb::RangeRequest) -> bool {
    let bounds =
        [q.min_mod_revision, q.max_mod_revision, q.min_create_revision, q.max_create_revision];
    q.sort_order == 0 && q.sort_target == 0 && bounds == [0; 4]
}

async fn keep_alive(
    link: &mut Link,
    request: pb::LeaseKeepAliveRequest,
    limit: Duration,
) -> Result<pb::LeaseKeepAliveResponse, Status> {
    let path = "/etcdserverpb.Lease/LeaseKeepAlive";
    let (_more, mut answers) = link.stream(path, request, limit).await?;
    let answer = timed(limit, answers.message()).await?;
    answer.ok_or_else(|| Status::unavailable("the stream ended without an answer"))
}

/// Merges the responses of a `RangeStream` call into a single range response.
fn join(parts: Vec<pb::RangeStreamResponse>) -> pb::RangeResponse {
    let mut all = pb::RangeResponse::default();
    for part in parts.into_iter().filter_map(|p| p.range_response) {
        all.header = part.header.or(all.header);
        all.kvs.extend(part.kvs);
        all.more |= part.more;
        all.count = all.count.max(part.count);
    }
    all
}

/// Returns the revision in the response's header, or 0 if the response has no header.
pub fn revision_of(response: &Response) -> i64 {
    response.header().map_or(0, |h| h.revision)
}
