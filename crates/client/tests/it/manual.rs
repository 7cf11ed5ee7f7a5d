//! Runs each example of `docs/developers/rust-client.md` against an empty server. `generated/manual.rs` wraps the
//! code of each example in a test.

#![allow(unused_variables)]

use std::error::Error;
use std::fmt::Write as _;

use etch_client::Client;
use etch_server::Cluster;

include!("generated/manual.rs");

fn run(example: impl AsyncFnOnce(Client) -> Result<(), Box<dyn Error + Send + Sync>>) {
    let cluster = Cluster::start(1).expect("a server");
    crate::common::run(async {
        example(cluster.client().await.expect("a client")).await.expect("it ends well")
    });
}

#[test]
fn the_tests_are_the_examples_of_the_page() {
    let mut tests =
        "// Generated from docs/developers/rust-client.md by `cargo xtask generate`.\n".to_owned();
    let page = include_str!("../../../../docs/developers/rust-client.md");
    for (number, part) in (1..).zip(page.split("\n```rust").skip(1)) {
        let (kind, rest) = part.split_once('\n').expect("code follows the fence");
        let (code, _) = rest.split_once("\n```").expect("a closing fence");
        let role = if kind == ",no_run" { "#[expect(dead_code)]" } else { "#[test]" };
        let _ = writeln!(
            tests,
            "{role} fn example_{number}() {{ run(async |client| {{\n{code}\nOk(()) }}); }}"
        );
    }
    if std::env::var_os("ETCH_GENERATE").is_some() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/generated/manual.rs");
        return std::fs::write(path, tests).expect("it is written");
    }
    assert!(tests == include_str!("generated/manual.rs"), "run `cargo xtask generate`");
}
