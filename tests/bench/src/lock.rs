//! The hand-over of a lock between clients on different members: from when its release is due until
//! the next client has it.

use std::time::{Duration, Instant};

use anyhow::anyhow;
use etch_api::pb::{etcdserverpb as pb, v3lockpb};
use prost::Message as _;

use crate::call;
use crate::closed::Outcome;
use crate::engine::{Driver, Engine};
use crate::link::{Event, Link};
use crate::loads::GRANT;
use crate::server::Server;

const LOCK: &str = "/v3lockpb.Lock/Lock";
const UNLOCK: &str = "/v3lockpb.Lock/Unlock";
/// The interval between lock releases. It is long enough for a hand-over between distant members.
const PERIOD: Duration = Duration::from_millis(100);

/// One client on each member takes the lock in turn, for `time`.
pub fn hand_overs(server: &Server, time: Duration) -> anyhow::Result<Outcome> {
    let addrs = server.addrs();
    for id in 1..=addrs.len() as i64 {
        let request = pb::LeaseGrantRequest { ttl: 3600, id };
        call::unary::<pb::LeaseGrantResponse>(server.addr(), GRANT, &request)?;
    }
    let start = Instant::now();
    let mut driver = LockLoad {
        clients: addrs.iter().map(|_| Client::Idle).collect(),
        due: start + PERIOD,
        released: None,
        stop: start + time,
        outcome: Outcome::new(),
    };
    Engine::connect_all(&addrs, addrs.len())?.run(&mut driver, time * 2 + PERIOD)?;
    match driver.outcome.refused {
        0 => Ok(Outcome { time: start.elapsed(), ..driver.outcome }),
        refused => Err(anyhow!("{refused} locks were refused")),
    }
}

enum Client {
    Idle,
    /// Waiting for the lock. Holds the response bytes received so far.
    Locking(Vec<u8>),
    Holding(v3lockpb::UnlockRequest),
    Unlocking,
}

struct LockLoad {
    clients: Vec<Client>,
    /// When the next release is due.
    due: Instant,
    /// When the previous release was due.
    released: Option<Instant>,
    stop: Instant,
    outcome: Outcome,
}

impl Driver for LockLoad {
    fn pump(&mut self, now: Instant, conn: usize, link: &mut Link) {
        self.clients[conn] = match &self.clients[conn] {
            Client::Idle => {
                let request = v3lockpb::LockRequest { name: "lock".into(), lease: conn as i64 + 1 };
                link.open(LOCK, &request.encode_to_vec(), true);
                Client::Locking(Vec::new())
            }
            Client::Holding(request) if self.due <= now => {
                link.open(UNLOCK, &request.encode_to_vec(), true);
                self.released = Some(self.due);
                self.due += PERIOD;
                Client::Unlocking
            }
            _ => return,
        };
    }

    fn event(&mut self, now: Instant, conn: usize, event: Event<'_>) {
        match (&mut self.clients[conn], event) {
            (Client::Locking(response), Event::Data(_, piece)) => response.extend(piece),
            (Client::Locking(response), Event::End(_)) => {
                let Some(Ok(lock)) = response.get(5..).map(v3lockpb::LockResponse::decode) else {
                    self.outcome.refused += 1;
                    return;
                };
                if let Some(released) = self.released.take() {
                    self.outcome.calls += 1;
                    self.outcome.latency.saturating_record((now - released).as_micros() as u64);
                }
                self.clients[conn] = Client::Holding(v3lockpb::UnlockRequest { key: lock.key });
            }
            (client @ Client::Unlocking, Event::End(_)) => *client = Client::Idle,
            _ => {}
        }
    }

    fn wake_at(&self) -> Option<Instant> {
        self.clients.iter().any(|client| matches!(client, Client::Holding(_))).then_some(self.due)
    }

    fn finished(&self, now: Instant) -> bool {
        self.outcome.refused > 0 || self.outcome.calls > 0 && now >= self.stop
    }
}
