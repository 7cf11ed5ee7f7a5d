//! Benchmarks with values of 12,000 bytes, like the objects of a large Kubernetes cluster. Each load
//! runs with and without TLS.

use etch_api::pb::etcdserverpb as pb;

use crate::closed::{self, Lane, Until};
use crate::loads::{self, COMPACT, PUT, Scale};
use crate::measure::Measure::{self, Cpu};
use crate::measure::{Sample, Window};
use crate::rows::Aim::{self, AtMost};
use crate::rows::Row;
use crate::server::Server;
use crate::streams::FanOutLoad;
use crate::{call, official, requests};

const VALUE_BYTES: usize = 12_000;
/// The number of revisions that a compaction keeps during the puts.
const KEPT_REVISIONS: u64 = 10_000;
/// The number of watchers. Each has its own connection.
const WATCHERS: usize = 20;

/// The bytes that a member writes to its disk for each byte of a value, averaged over the members.
pub const WRITTEN: Measure = Measure::Other("written for a byte of a value, mean member");

const ONE_MEMBER: &[(Measure, Aim)] = &[(Cpu, AtMost(0.18))];
const THREE_MEMBERS: &[(Measure, Aim)] = &[(Cpu, AtMost(0.15)), (WRITTEN, AtMost(0.8))];

/// All benchmarks with values of 12 kB.
pub const ROWS: &[Row] = &[
    Row {
        name: "12k-put-official",
        about: "60,000 puts of 12 kB to 20,000 keys by etcd's `benchmark`, 200 clients, a compaction every 5 s",
        aims: ONE_MEMBER,
        run: puts,
    },
    Row {
        name: "12k-tls-put-official",
        about: "`12k-put-official` with TLS and client certificates",
        aims: ONE_MEMBER,
        run: |server, scale| {
            server.begin_with_tls(1, &scale.etch)?;
            puts(server, scale)
        },
    },
    Row {
        name: "12k-cluster-put-official",
        about: "three members: `12k-put-official` with clients on all members",
        aims: THREE_MEMBERS,
        run: |server, scale| {
            server.begin(3)?;
            puts(server, scale)
        },
    },
    Row {
        name: "12k-tls-cluster-put-official",
        about: "`12k-cluster-put-official` with TLS and client certificates, also between the members",
        aims: THREE_MEMBERS,
        run: |server, scale| {
            server.begin_with_tls(3, &scale.etch)?;
            puts(server, scale)
        },
    },
    Row {
        name: "12k-list",
        about: "a list of 10,000 values of 12 kB by pages of 500: an operation is a key",
        aims: &[],
        run: list,
    },
    Row {
        name: "12k-tls-list",
        about: "`12k-list` with TLS and client certificates",
        aims: &[],
        run: |server, scale| {
            server.begin_with_tls(1, &scale.etch)?;
            list(server, scale)
        },
    },
    Row {
        name: "12k-watch",
        about: "puts of 12 kB, 20 watchers on 20 connections, a compaction every second: an operation is an event",
        aims: &[],
        run: watch,
    },
    Row {
        name: "12k-tls-watch",
        about: "`12k-watch` with TLS and client certificates",
        aims: &[],
        run: |server, scale| {
            server.begin_with_tls(1, &scale.etch)?;
            watch(server, scale)
        },
    },
];

fn puts(server: &mut Server, scale: &Scale) -> anyhow::Result<Sample> {
    let total = scale.large_puts;
    // `benchmark` panics if it compacts to revision 0 twice, so a slow server needs a head start.
    let lane = Lane { path: PUT, connections: 4, streams: 50, requests: requests::puts(1, 8, 1) };
    closed::run(&mut server.connect(4)?, vec![lane], Until::Calls(total.min(KEPT_REVISIONS)))?;
    let command = format!(
        "put --val-size={VALUE_BYTES} --total={total} --key-space-size=20000 --compact-interval=5s \
         --compact-index-delta={KEPT_REVISIONS} --conns=10 --clients=200"
    );
    let window = Window::open(server)?;
    let mut speed = official::run(server, scale, &command)?;
    // Latencies at different rates cannot be compared. The job `12k` measures them at equal rates.
    speed.retain(|(measure, _)| *measure == Measure::Rate);
    // The work that a follower has left belongs to these puts.
    server.wait_for_followers()?;
    let mut sample = official::with_usage(speed, window, server, total)?;
    let value_bytes = (server.members().len() * VALUE_BYTES) as f64;
    let written = sample.iter().copied().find(|(measure, _)| *measure == Measure::Written);
    sample.extend(written.map(|(_, bytes)| (WRITTEN, bytes / value_bytes)));
    Ok(sample)
}

fn list(server: &mut Server, scale: &Scale) -> anyhow::Result<Sample> {
    let scale = Scale { keys: scale.keys / 10, ..scale.clone() };
    loads::list(server, &scale, VALUE_BYTES, 500)
}

fn watch(server: &mut Server, scale: &Scale) -> anyhow::Result<Sample> {
    let compact = || {
        let revision = server.status()?.header.unwrap_or_default().revision;
        let request = pb::CompactionRequest { revision, physical: false };
        call::unary::<pb::CompactionResponse>(server.addr(), COMPACT, &request).map(drop)
    };
    let load =
        FanOutLoad { each: 1, depth: 4, value_bytes: VALUE_BYTES, every_second: Some(&compact) };
    loads::events(server, scale, WATCHERS, load)
}
