//! The benchmarks ("rows") of a single server, with their loads and performance targets.

use crate::archive;
use crate::beside;
use crate::cluster;
use crate::large_values;
use crate::loads::{
    GRANT, PUT, RANGE, Scale, TXN, as_user, behind, counted, fan_out, fill, gets, keep_alive, list,
    many_keys, open, put_alone, puts_beside_lists, reads_under_writes, unary,
};
use crate::measure::{Measure, Sample};
use crate::official;
use crate::ordinary;
use crate::requests;
use crate::resume;
use crate::server::Server;
use crate::threads;
use crate::users;

/// A performance target, usually for the ratio of etch's value to etcd's.
#[derive(Clone, Copy)]
pub enum Aim {
    /// The ratio of etch to etcd is at most this value.
    AtMost(f64),
    /// The ratio of etch to etcd is at least this value.
    AtLeast(f64),
    /// etch's own figure is at most this, whatever etcd's is.
    Own(f64),
}

impl Aim {
    /// Selects the value to which this target applies: etch's `own` value, or the `ratio`.
    pub fn judges<T>(self, own: T, ratio: T) -> T {
        if matches!(self, Aim::Own(_)) { own } else { ratio }
    }

    /// Whether `figure` meets this target.
    pub fn is_met_by(self, figure: f64) -> bool {
        match self {
            Aim::AtMost(most) | Aim::Own(most) => figure <= most,
            Aim::AtLeast(least) => figure >= least,
        }
    }
}

/// A benchmark: a load on a freshly started server.
pub struct Row {
    /// The name for `--row`.
    pub name: &'static str,
    /// A description of the load.
    pub about: &'static str,
    /// The performance targets, by metric.
    pub aims: &'static [(Measure, Aim)],
    /// Runs the load, and returns its measurements.
    pub run: fn(&mut Server, &Scale) -> anyhow::Result<Sample>,
}

use Aim::{AtLeast, AtMost, Own};
use Measure::{Anonymous, BeyondFlush, BeyondStore, Cpu, P50, P99, P999, Rate, Written};

/// Returns all benchmarks.
pub fn all() -> impl Iterator<Item = &'static Row> {
    ROWS.iter()
        .chain([&beside::ROW, &threads::ROW])
        .chain(large_values::ROWS)
        .chain(archive::ROWS)
        .chain(cluster::ROWS)
        .chain(ordinary::rows())
}

/// The single-server benchmarks.
const ROWS: &[Row] = &[
    Row {
        name: "put",
        about: "durable put of 256 B, 50 connections x 20 streams",
        aims: &[(Cpu, AtMost(0.1)), (Rate, AtLeast(3.0)), (Written, AtMost(1.0))],
        run: |server, scale| unary(server, scale, PUT, [50, 20], requests::puts(100_000, 256, 1)),
    },
    Row {
        name: "put-official",
        about: "durable put of 256 B, etcd's `benchmark` with 100 connections, 1000 clients",
        aims: &[(Cpu, AtMost(0.1))],
        run: |server, scale| official::put(server, [100, 1000], scale),
    },
    Row {
        name: "put-1",
        about: "durable put of 256 B, one at a time; one of the two aims of latency is enough",
        aims: &[(P50, AtMost(0.5)), (BeyondFlush, Own(50.0)), (Cpu, AtMost(1.0 / 3.0))],
        run: put_alone,
    },
    Row {
        name: "put-1-official",
        about: "durable put of 256 B, etcd's `benchmark` with one client",
        aims: &[(Cpu, AtMost(1.0 / 3.0))],
        run: |server, scale| official::put(server, [1, 1], scale),
    },
    Row {
        name: "put-open",
        about: "durable put of 256 B, 5,000 a second whatever the server does",
        aims: &[],
        run: |server, scale| open(server, scale, PUT, requests::puts(100_000, 256, 3), 5_000.0),
    },
    Row {
        name: "get",
        about: "linearizable get of 256 B, 50 connections x 20 streams",
        aims: &[(Cpu, AtMost(0.1))],
        run: |server, scale| gets(server, scale, false),
    },
    Row {
        name: "put-uncounted",
        about: "`put` without etch's counts by key, user and client; etcd has none",
        aims: &[],
        run: |server, scale| {
            server.count_no_requests()?;
            unary(server, scale, PUT, [50, 20], requests::puts(100_000, 256, 1))
        },
    },
    Row {
        name: "get-uncounted",
        about: "`get` without etch's counts by key, user and client; etcd has none",
        aims: &[],
        run: |server, scale| {
            server.count_no_requests()?;
            gets(server, scale, false)
        },
    },
    Row {
        name: "put-logged",
        about: "`put` with etch's access log on; etcd has none",
        aims: &[],
        run: |server, scale| {
            server.log_access()?;
            unary(server, scale, PUT, [50, 20], requests::puts(100_000, 256, 1))
        },
    },
    Row {
        name: "get-logged",
        about: "`get` with etch's access log on; etcd has none",
        aims: &[],
        run: |server, scale| {
            server.log_access()?;
            gets(server, scale, false)
        },
    },
    Row {
        name: "put-limited",
        about: "`put` with limits in etch that are never reached; etcd has none",
        aims: &[],
        run: |server, scale| {
            server.limit(NEVER_REACHED)?;
            unary(server, scale, PUT, [50, 20], requests::puts(100_000, 256, 1))
        },
    },
    Row {
        name: "get-limited",
        about: "`get` with limits in etch that are never reached; etcd has none",
        aims: &[],
        run: |server, scale| {
            server.limit(NEVER_REACHED)?;
            gets(server, scale, false)
        },
    },
    Row {
        name: "get-serializable",
        about: "serializable get of 256 B, 50 connections x 20 streams",
        aims: &[(Cpu, AtMost(0.1))],
        run: |server, scale| gets(server, scale, true),
    },
    Row {
        name: "get-official",
        about: "linearizable get, etcd's `benchmark` with 100 connections, 1000 clients",
        aims: &[(Cpu, AtMost(0.1))],
        run: |server, scale| official::range(server, [100, 1000], scale),
    },
    Row {
        name: "get-open",
        about: "linearizable get of 256 B, 10,000 a second whatever the server does",
        aims: &[],
        run: |server, scale| {
            fill(server, 10_000, 256)?;
            open(server, scale, RANGE, requests::gets(10_000, false, 6), 10_000.0)
        },
    },
    Row {
        name: "txn-4",
        about: "transaction of 4 puts of 256 B, 50 connections x 20 streams",
        aims: &[(Cpu, AtMost(0.1))],
        run: |server, scale| unary(server, scale, TXN, [50, 20], requests::txns(100_000, 4, 256)),
    },
    Row {
        name: "reads-under-writes",
        about: "64 writers at full speed and 4 readers: the reads",
        aims: &[(P99, AtMost(0.25)), (P999, AtMost(0.25))],
        run: reads_under_writes,
    },
    Row {
        name: "put-beside-lists",
        about: "`put` beside 8 clients that list pages of 10,000 keys: the puts, with the CPU time of both",
        aims: &[(Rate, AtLeast(1.0))],
        run: puts_beside_lists,
    },
    Row {
        name: "fan-out-1000",
        about: "one key, 1,000 watchers on 10 connections: an operation is an event",
        aims: &[(Cpu, AtMost(0.25))],
        run: |server, scale| fan_out(server, scale, 10, 100),
    },
    Row {
        name: "fan-out-500",
        about: "one key, 500 watchers on 500 connections: an operation is an event",
        aims: &[(Cpu, AtMost(1.0 / 3.0))],
        run: |server, scale| fan_out(server, scale, 500, 1),
    },
    Row {
        name: "watch-catch-up-50",
        about: "50 watchers of 6,000 keys each catch up with 30,000 updates: an operation is an event",
        aims: &[(Cpu, AtMost(0.5))],
        run: |server, scale| resume::run(server, scale, 50),
    },
    Row {
        name: "watch-catch-up-3",
        about: "3 watchers of 100,000 keys each catch up with 30,000 updates: an operation is an event",
        aims: &[(Cpu, AtMost(0.5))],
        run: |server, scale| resume::run(server, scale, 3),
    },
    Row {
        name: "list-32",
        about: "a list of all keys with values of 32 B: an operation is a key",
        aims: &[(Cpu, AtMost(0.1))],
        run: |server, scale| list(server, scale, 32, scale.keys),
    },
    Row {
        name: "list-1k",
        about: "a list of all keys with values of 1 KiB: an operation is a key",
        aims: &[(Cpu, AtMost(0.2)), (BeyondStore, Own(64.0))],
        run: |server, scale| list(server, scale, 1024, scale.keys),
    },
    Row {
        name: "list-pages",
        about: "the list with values of 32 B by pages of 500: an operation is a key",
        aims: &[(Cpu, AtMost(1.0 / 50.0))],
        run: |server, scale| list(server, scale, 32, 500),
    },
    Row {
        name: "lease-grant",
        about: "lease grant, 50 connections x 20 streams",
        aims: &[(Cpu, AtMost(0.2))],
        run: |server, scale| unary(server, scale, GRANT, [50, 20], requests::grants()),
    },
    Row {
        name: "keep-alive",
        about: "keep-alives of 10,000 leases, 50 streams, 20 at once on each",
        aims: &[(Cpu, AtMost(0.2))],
        run: keep_alive,
    },
    Row {
        name: "put-auth",
        about: "durable put of 256 B by a user with a simple token, 50 connections x 20 streams",
        aims: &[(Cpu, AtMost(0.2)), (Rate, AtLeast(3.0))],
        run: |server, scale| {
            let token = users::begin(server)?;
            let requests = requests::puts(100_000, 256, 10);
            as_user(server, scale, PUT, [50, 20], requests, &token)
        },
    },
    Row {
        name: "logins",
        about: "the first login of each user by password (bcrypt, cost 10), 8 at a time",
        aims: &[(Cpu, AtMost(1.1)), (Rate, AtLeast(1.0))],
        run: users::first_logins,
    },
    Row {
        name: "logins-repeated",
        about: "logins of one user, 16 at a time; etch remembers the password",
        aims: &[],
        run: |server, scale| {
            users::begin(server)?;
            let requests = requests::always(&users::login());
            unary(server, scale, users::AUTHENTICATE, [16, 1], requests)
        },
    },
    Row {
        name: "logins-repeated-memory",
        about: "`logins-repeated` with 200 logins on both servers",
        aims: &[(Anonymous, AtMost(1.0))],
        run: |server, scale| {
            users::begin(server)?;
            let requests = requests::always(&users::login());
            counted(server, scale.logins, users::AUTHENTICATE, [16, 1], requests)
        },
    },
    Row {
        name: "gateway-get",
        about: "linearizable get of 256 B through `gateway`, whose use is measured",
        aims: &[(Cpu, AtMost(1.0))],
        run: |server, scale| behind(server, "gateway", |server| gets(server, scale, false)),
    },
    Row {
        name: "gateway-bulk",
        about: "a list of all keys with values of 1 KiB through `gateway`: an operation is a key",
        aims: &[(Cpu, AtMost(1.0))],
        run: |server, scale| {
            behind(server, "gateway", |server| list(server, scale, 1024, scale.keys))
        },
    },
    Row {
        name: "proxy-put",
        about: "durable put of 256 B through `grpc-proxy`, whose use is measured",
        aims: &[(Cpu, AtMost(0.1))],
        run: |server, scale| {
            behind(server, "grpc-proxy", |server| {
                unary(server, scale, PUT, [50, 20], requests::puts(100_000, 256, 1))
            })
        },
    },
    Row {
        name: "proxy-get",
        about: "linearizable get of 256 B through `grpc-proxy`",
        aims: &[(Cpu, AtMost(0.1))],
        run: |server, scale| behind(server, "grpc-proxy", |server| gets(server, scale, false)),
    },
    Row {
        name: "proxy-get-cached",
        about: "serializable get of 256 B of 1,000 keys through `grpc-proxy`",
        aims: &[(Cpu, AtMost(0.25))],
        run: |server, scale| {
            behind(server, "grpc-proxy", |server| {
                fill(server, 1_000, 256)?;
                unary(server, scale, RANGE, [50, 20], requests::gets(1_000, true, 5))
            })
        },
    },
    Row {
        name: "proxy-fan-out-10000",
        about: "one key, 10,000 watchers on 100 connections through `grpc-proxy`: an operation is an event",
        aims: &[(Cpu, AtMost(0.1)), (Anonymous, AtMost(0.2))],
        run: |server, scale| {
            behind(server, "grpc-proxy", |server| fan_out(server, scale, 100, 100))
        },
    },
    Row {
        name: "proxy-keep-alive",
        about: "keep-alives of 10,000 leases through `grpc-proxy`, 50 streams",
        aims: &[(Cpu, AtMost(0.25))],
        run: |server, scale| behind(server, "grpc-proxy", |server| keep_alive(server, scale)),
    },
    Row {
        name: "many-keys",
        about: "filled with many keys of 32 B by transactions of 100, killed, started again",
        aims: &[
            (Cpu, AtMost(0.25)),
            (Anonymous, AtMost(1.0 / 3.0)),
            (Measure::Start, AtMost(1.0 / 3.0)),
        ],
        run: many_keys,
    },
];

/// Rate limits that are never reached. Two rules match every request, and the third matches none.
const NEVER_REACHED: &str = "limits:
- {name: all, requests-per-second: 1e9, bytes-per-second: 1e15}
- {prefix: k, requests-per-second: 1e9, bytes-per-second: 1e15}
- {user: nobody, requests-per-second: 1}
";
