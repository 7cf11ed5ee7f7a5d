//! Runs the scenarios of `tests/interop` with etch-client. The Go tests there start the servers,
//! inject the faults and check the output.
//!
//! The program prints one line for each step. A line that begins with `!` asks the Go test to
//! inject a fault, and the confirmation arrives on standard input.
//!
//! `scenarios run FILE NAME ENDPOINTS...` runs one scenario. ENDPOINTS lists the members' proxies
//! first, and then the members.
//!
//! `scenarios load MILLISECONDS SEED ANSWERS ENDPOINTS...` runs a load for at least MILLISECONDS
//! and until ANSWERS requests have succeeded.
//!
//! `scenarios tls DIRECTORY ENDPOINTS...` tries several TLS configurations.
//!
//! `scenarios guide PAGE PORT` runs an example of the guides.

mod guides;
mod keys;
mod load;
mod streams;
mod together;
mod words;
mod world;

use std::time::Duration;

use etch_client::{Client, Config, Tls};
use words::Words;
use world::Run;

/// The timeout after which a scenario step is considered hung.
const STEP_LIMIT: Duration = Duration::from_secs(180);
/// How long to wait for a response that is not expected.
const IN_VAIN: Duration = Duration::from_secs(2);

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let mut args = std::env::args().skip(1);
    let mut next = || args.next().unwrap_or_default();
    match (next().as_str(), next(), next()) {
        ("run", file, name) => run(&file, &name, args.collect()).await,
        ("tls", dir, first) => tls(&dir, std::iter::once(first).chain(args).collect()).await,
        ("guide", page, port) => guides::run_example(&page, &port).await.expect("it succeeds"),
        ("load", length, seed) => {
            let length = Duration::from_millis(length.parse().unwrap_or(1000));
            let answers = args.next().and_then(|n| n.parse().ok()).unwrap_or_default();
            load::run(length, answers, seed.parse().unwrap_or(1), args.collect()).await;
        }
        (other, ..) => panic!("what is {other:?}?"),
    }
}

async fn run(file: &str, name: &str, endpoints: Vec<String>) {
    let text = std::fs::read_to_string(file).expect("the list of scenarios");
    let run = match Run::begin(endpoints).await {
        Ok(run) => run,
        Err(error) => return println!("{}", world::failed(&error)),
    };
    for line in steps(&text, name) {
        match tokio::time::timeout(STEP_LIMIT, run.step(Words::parse(line))).await {
            Ok(said) => println!("{said}"),
            Err(_) => return println!("hangs"),
        }
    }
}

/// The steps of a scenario.
fn steps<'a>(text: &'a str, name: &'a str) -> impl Iterator<Item = &'a str> {
    let lines = text.lines().map(str::trim).filter(|l| !l.is_empty() && !l.starts_with('#'));
    lines
        .skip_while(move |line| line.strip_prefix("== ") != Some(name))
        .skip(1)
        .take_while(|line| !line.starts_with("== "))
        .filter(|line| *line != "needs 3")
}

/// Connects to each TLS endpoint with valid and invalid TLS settings, and prints one line for each
/// attempt.
async fn tls(dir: &str, endpoints: Vec<String>) {
    let file = |name: &str| format!("{dir}/{name}");
    let ca = || Tls::new().ca_file(file("ca.pem"));
    let shows = |tls: Tls| tls.identity_files(file("client.pem"), file("client-key.pem"));
    let unchecked = || Tls::new().ca_file(file("other.pem")).dangerously_skip_verify();
    let ways = [
        ("as it should be", shows(ca()), STEP_LIMIT),
        ("no certificate", ca(), IN_VAIN),
        ("an unknown authority", shows(Tls::new().ca_file(file("other.pem"))), IN_VAIN),
        ("another name", shows(ca().server_name("elsewhere.test")), IN_VAIN),
        ("its other name", shows(ca().server_name("etcd.test")), STEP_LIMIT),
        ("no check", shows(unchecked()), STEP_LIMIT),
    ];
    for endpoint in endpoints {
        let kind = endpoint.split(':').next().unwrap_or_default().to_owned();
        for (name, tls, limit) in ways.clone() {
            let config = Config::new([endpoint.as_str()]).tls(tls);
            println!("{kind} {name}: {}", reached(config, limit).await);
        }
        let plain = endpoint.replacen("https", "http", 1).replacen("unixs", "unix", 1);
        println!("{kind} in the clear: {}", reached(Config::new([plain]), IN_VAIN).await);
    }
}

async fn reached(config: Config, limit: Duration) -> &'static str {
    let client = Client::connect(config.dial_timeout(limit / 2)).await;
    let put = client.expect("a client").put("a", "1").timeout(limit).await;
    if put.is_ok() { "ok" } else { "no answer" }
}
