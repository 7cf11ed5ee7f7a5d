//! Benchmarks of continuous backup: its cost for writes, and the time of a restore. etcd runs the
//! same puts without an archive.

use std::fs;
use std::net::TcpListener;
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::bail;

use crate::closed::{self, Lane, Requests, Until};
use crate::engine::Engine;
use crate::loads::{PUT, Scale, TXN, open, unary};
use crate::measure::{Measure, Sample};
use crate::requests::{self, with_random_values};
use crate::rows::{Aim, Row};
use crate::server::Server;
use crate::usage::Memory;

/// An encryption key that is used only for benchmark archives.
const KEY: &str = "AGE-SECRET-KEY-1VLS790C7KEJ7JGWP5LCD0VXDKDQ2U0TH96SUMWCUWFFGPDMMKRFQRKRWJJ";
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Clone, Copy)]
enum Store {
    None,
    Directory,
    Hanging,
}

/// The archive benchmarks. The target for puts is at most 20% more CPU than `archive-off`, and the
/// same p99.
pub const ROWS: &[Row] = &[
    Row {
        name: "archive-off",
        about: "`put` with values that compress to half",
        aims: &[],
        run: |server, scale| puts(server, scale, Store::None, 256, None),
    },
    Row {
        name: "archive-on",
        about: "`archive-off` with an encrypted archive in a directory",
        aims: &[],
        run: |server, scale| puts(server, scale, Store::Directory, 256, None),
    },
    Row {
        name: "archive-hangs",
        about: "`archive-off` with an archive whose store never answers",
        aims: &[],
        run: |server, scale| puts(server, scale, Store::Hanging, 256, None),
    },
    Row {
        name: "archive-off-open",
        about: "`archive-off` at 5,000 a second",
        aims: &[],
        run: |server, scale| puts(server, scale, Store::None, 256, Some(5000.0)),
    },
    Row {
        name: "archive-on-open",
        about: "`archive-on` at 5,000 a second",
        aims: &[],
        run: |server, scale| puts(server, scale, Store::Directory, 256, Some(5000.0)),
    },
    Row {
        name: "archive-hangs-open",
        about: "`archive-hangs` at 5,000 a second",
        aims: &[],
        run: |server, scale| puts(server, scale, Store::Hanging, 256, Some(5000.0)),
    },
    Row {
        name: "archive-off-12k",
        about: "`archive-off` with values of 12 kB, at 1,000 a second",
        aims: &[],
        run: |server, scale| puts(server, scale, Store::None, 12_000, Some(1000.0)),
    },
    Row {
        name: "archive-on-12k",
        about: "`archive-on` with values of 12 kB, at 1,000 a second",
        aims: &[],
        run: |server, scale| puts(server, scale, Store::Directory, 12_000, Some(1000.0)),
    },
    Row {
        name: "archive-restore",
        about: "`etch archive restore` of a base with a million values of 1 KiB, and a million puts after it",
        aims: &[(Measure::Restore, Aim::Own(60.0))],
        run: restore,
    },
];

fn puts(
    server: &mut Server,
    scale: &Scale,
    store: Store,
    value_bytes: usize,
    rate: Option<f64>,
) -> anyhow::Result<Sample> {
    // This listener never accepts, which simulates a hanging object store.
    let hanging = TcpListener::bind("127.0.0.1:0")?;
    if server.is_etch() && !matches!(store, Store::None) {
        let mut variables = variables(server)?;
        if let Store::Hanging = store {
            let endpoint = format!("http://{}", hanging.local_addr()?);
            variables.extend([
                ("ETCD_ARCHIVE_URL", "s3://bucket".into()),
                ("AWS_ENDPOINT_URL", endpoint),
                ("AWS_ACCESS_KEY_ID", "id".into()),
                ("AWS_SECRET_ACCESS_KEY", "secret".into()),
            ]);
        }
        // After a restart on its data, the member would keep its log in memory for replicas.
        server.replace_with(variables)?;
    }
    let requests = with_random_values(requests::puts(100_000, value_bytes, 1));
    match rate {
        Some(rate) => open(server, scale, PUT, requests, rate),
        None => unary(server, scale, PUT, [50, 20], requests),
    }
}

/// Makes the directory and the key file of an archive, and returns the variables that name them.
fn variables(server: &Server) -> anyhow::Result<Vec<(&'static str, String)>> {
    let dir = std::path::absolute(server.dir())?;
    let archive = dir.join("archive");
    let key = dir.join("archive.key");
    fs::create_dir(&archive).and_then(|()| fs::write(&key, KEY))?;
    Ok(vec![
        ("ETCD_ARCHIVE_URL", format!("file://{}", archive.display())),
        ("ETCD_ARCHIVE_KEY_FILE", key.display().to_string()),
        // Disable the daily trial restore, whose first run would fall into the measurement.
        ("ETCD_ARCHIVE_VERIFY_INTERVAL", "0".into()),
    ])
}

fn restore(server: &mut Server, scale: &Scale) -> anyhow::Result<Sample> {
    let measures = [Measure::Restore, Measure::Anonymous, Measure::MemberAnonymous];
    if !server.is_etch() {
        return Ok(measures.map(|measure| (measure, f64::NAN)).into());
    }
    let load =
        |server: &Server, path, [connections, streams]: [usize; 2], requests: Requests, calls| {
            let lane = Lane { path, connections, streams, requests: with_random_values(requests) };
            closed::run(
                &mut Engine::connect(server.addr(), connections)?,
                vec![lane],
                Until::Calls(calls),
            )
        };
    load(server, TXN, [4, 4], requests::txns(scale.backlog, 100, 1024), scale.backlog / 100)?;
    let variables = variables(server)?;
    server.restart_with(variables.clone())?;
    await_metric(server, "etch_archive_last_base_timestamp_seconds", |time| time > 0.0)?;
    load(server, PUT, [50, 20], requests::puts(scale.backlog, 256, 1), scale.backlog)?;
    let last = server.status()?.raft_applied_index as f64;
    await_metric(server, "etch_archive_index", |index| index >= last)?;
    let member = server.peak().anonymous;

    let mut command = Command::new(server.program());
    command
        .args(["archive", "restore", "latest", "--output"])
        .arg(server.dir().join("restored.db"));
    let began = Instant::now();
    let mut child = command.envs(variables).stdout(Stdio::null()).spawn()?;
    let memory = Memory::watch(child.id());
    if !child.wait()?.success() {
        bail!("the restore has failed");
    }
    let figures = [
        began.elapsed().as_secs_f64(),
        memory.take_peak().anonymous as f64 / 1e6,
        member as f64 / 1e6,
    ];
    Ok(measures.into_iter().zip(figures).collect())
}

fn await_metric(
    server: &Server,
    name: &str,
    is_reached: impl Fn(f64) -> bool,
) -> anyhow::Result<()> {
    let deadline = Instant::now() + UPLOAD_TIMEOUT;
    while !crate::usage::metrics(server.addr(), [name]).is_ok_and(|[value]| is_reached(value)) {
        if Instant::now() > deadline {
            bail!("{name} does not advance");
        }
        thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}
