//! Reloads configuration as it changes, also after an outage or a restore of the cluster.
//!
//! Change a setting with `etcdctl put app/config/level debug`. Setting the level to `stop` ends the
//! program.

use std::collections::BTreeMap;

use etch_client::{Bytes, Client, Config};
use tokio::sync::watch;

/// The current settings by key.
type Settings = BTreeMap<Bytes, Bytes>;

const PREFIX: &str = "app/config/";
const LEVEL: &str = "app/config/level";

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::connect(Config::from_env()?).await?;
    let (sender, mut settings) = watch::channel(Settings::new());
    tokio::spawn(keep_up_to_date(client.clone(), sender));

    // Simulates another client that changes the configuration.
    for level in ["info", "debug", "stop"] {
        client.put(LEVEL, level).await?;
    }
    let stops = |all: &Settings| all.get(LEVEL.as_bytes()).is_some_and(|level| level == "stop");
    println!("in the end: {:?}", *settings.wait_for(stops).await?);
    client.delete(PREFIX).prefix().await?;
    Ok(())
}

async fn keep_up_to_date(client: Client, settings: watch::Sender<Settings>) {
    let mut updates = client.follow_prefix(PREFIX);
    while let Some(update) = updates.next().await {
        match update {
            Ok(update) => settings.send_modify(|all| update.apply_to(all)),
            Err(error) => eprintln!("the settings may be out of date: {error}"),
        }
    }
}
