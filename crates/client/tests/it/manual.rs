//! Runs the Rust examples of the guides in `docs/developers` and of the README, each against an empty server.
//! `generated/manual.rs` has a function and a test for each example. `TestGuides` in `tests/interop`
//! runs the examples in Go and Python, and takes the member away from all long-running examples.

// Some examples only connect, and some never end.
#![allow(dead_code, unused_variables, unreachable_code)]

use std::cell::RefCell;
use std::error::Error;
use std::fmt::Write as _;

use etch_client::{Client, HasHeader};
use etch_server::Cluster;

use crate::common::{self, Mode, Proxy, until};

/// The guides with Rust examples. The examples of `embedding.md` are doctests of `etch-server`.
const PAGES: [&str; 9] = [
    "connecting",
    "keys",
    "transactions",
    "watches",
    "leases",
    "locks",
    "elections",
    "service-discovery",
    "rust-client",
];

thread_local! {
    /// The lines that the example on this thread has printed.
    static PRINTED: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

/// Replaces the standard macro in the examples, so that the tests can check their output.
macro_rules! println {
    ($($argument:tt)*) => {{
        let line = format!($($argument)*);
        PRINTED.with_borrow_mut(|lines| lines.push(line));
    }};
}

type Outcome = Result<(), Box<dyn Error + Send + Sync>>;

include!("generated/manual.rs");

/// Runs an example of a page, causes the events that the example handles, and checks the result.
fn run(page: &str, example: impl AsyncFnOnce(Client) -> Outcome) {
    let cluster = Cluster::start(1).expect("a server");
    common::run(async {
        let other = cluster.client().await.expect("a client");
        let proxy = Proxy::start(cluster.client_urls()[0].trim_start_matches("http://")).await;
        let client = common::client(&proxy.endpoint).await;
        let example = async { example(client).await.expect("the example succeeds") };
        match page {
            "transactions" => {
                other.put("shop/orders", "41").await.expect("a put");
                example.await;
                await_value(&other, "shop/orders", "42").await;
            }
            "watches" => tokio::select! {
                () = example => panic!("the example has stopped watching"),
                () = change_and_compact(&other, &proxy) => {}
            },
            "leases" => _ = tokio::join!(example, revoke_after(&other, "shop/workers/7", "ready")),
            "locks" => {
                example.await;
                await_value(&other, "shop/report", "done").await;
            }
            "elections" => {
                _ = tokio::join!(example, revoke_after(&other, "shop/mailer", "worker-7"))
            }
            _ => example.await,
        }
    });
}

async fn await_value(client: &Client, key: &str, value: &str) {
    until(key, || async {
        client.get(key).await.expect("a get").kvs.iter().any(|kv| kv.value == value)
    })
    .await;
}

async fn await_line(line: &str) {
    until(line, || async {
        PRINTED.with_borrow(|lines| lines.last().is_some_and(|last| last == line))
    })
    .await;
}

/// Revokes the example's lease once the example has written a value.
async fn revoke_after(client: &Client, key: &str, value: &str) {
    await_value(client, key, value).await;
    let keys = client.get("shop/").prefix().await.expect("a get").kvs;
    let leased = keys.iter().find(|kv| kv.lease != 0).expect("a key with a lease");
    client.lease_revoke(leased.lease).await.expect("a revocation");
}

/// Changes the keys that the example watches: first while the example is connected, and then while
/// it is disconnected, followed by a compaction of those changes.
async fn change_and_compact(client: &Client, proxy: &Proxy) {
    await_line("{}").await;
    client.put("shop/config/a", "1").await.expect("a put");
    client.put("shop/config/b", "2").await.expect("a put");
    client.delete("shop/config/a").await.expect("a deletion");
    await_line(r#"{b"shop/config/b": b"2"}"#).await;

    proxy.set(Mode::Cut);
    until("the connection is closed", || async { proxy.open() == 0 }).await;
    client.delete("shop/config/b").await.expect("a deletion");
    let last = client.put("shop/config/c", "3").await.expect("a put");
    client.compact(last.revision()).await.expect("a compaction");
    proxy.set(Mode::Pass);
    await_line(r#"{b"shop/config/c": b"3"}"#).await;
}

#[test]
fn the_tests_are_the_examples_of_the_guides() {
    let crate_dir = env!("CARGO_MANIFEST_DIR");
    let mut tests = "// Generated from the manual by `cargo xtask generate`.\n".to_owned();
    let guides = PAGES.map(|page| (page, format!("docs/developers/{page}.md")));
    for (page, path) in guides.into_iter().chain([("readme", "README.md".to_owned())]) {
        let text =
            std::fs::read_to_string(format!("{crate_dir}/../../{path}")).expect("the page exists");
        for (number, part) in (1..).zip(text.split("\n```rust").skip(1)) {
            let (kind, rest) = part.split_once('\n').expect("code follows the fence");
            let (code, _) = rest.split_once("\n```").expect("a closing fence");
            let name = format!("{}_{number}", page.replace('-', "_"));
            let _ =
                writeln!(tests, "async fn {name}(client: Client) -> Outcome {{\n{code}\nOk(()) }}");
            if kind != ",no_run" {
                let _ = writeln!(tests, "#[test] fn runs_{name}() {{ run({page:?}, {name}); }}");
            }
        }
    }
    if std::env::var_os("ETCH_GENERATE").is_some() {
        let path = format!("{crate_dir}/tests/it/generated/manual.rs");
        return std::fs::write(path, tests).expect("it is written");
    }
    assert!(tests == include_str!("generated/manual.rs"), "run `cargo xtask generate`");
}
