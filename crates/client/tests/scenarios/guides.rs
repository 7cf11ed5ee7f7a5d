//! Runs a long-running example of the guides, while `TestGuides` takes its member away.

// Most examples are not long-running, and some never end.
#![allow(dead_code, unused_variables, unreachable_code)]

use etch_client::{Client, Config, Tls};

type Outcome = Result<(), Box<dyn std::error::Error + Send + Sync>>;

include!("../it/generated/manual.rs");

/// Connects with the default settings, as `connecting.md` shows, and runs the example of `page` below
/// the key prefix in `GUIDE_ROOT`. With the port `env`, uses the variables of `etchctl` instead.
pub async fn run_example(page: &str, port: &str) -> Outcome {
    let tls = Tls::new()
        .ca_file("certs/shop/ca.crt")
        .identity_files("certs/shop/user.crt", "certs/shop/user.key");
    let endpoints = [11, 12, 13].map(|host| format!("https://127.0.0.{host}:{port}"));
    let config = if port == "env" { Config::from_env()? } else { Config::new(endpoints).tls(tls) };
    let client = Client::connect(config).await?;
    let client = client.namespaced(std::env::var("GUIDE_ROOT")?);
    match page {
        "watches" => watches_1(client).await,
        "leases" => leases_1(client).await,
        "locks" => locks_1(client).await,
        "elections" => elections_1(client).await,
        _ => Err(format!("{page} has no long-running example").into()),
    }
}
