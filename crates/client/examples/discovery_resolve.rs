//! Service discovery, client side: resolves a service name, watches for changes, and balances calls
//! over the service's endpoints.
//!
//! This example calls a key-value store as the service, so a second `Client` does the balancing.
//! Calls go round robin over the registered addresses, and stop going to an address as soon as the
//! address is removed.
//!
//! `discovery_resolve services/kv [CALLS]`

use etch_client::naming::Manager;
use etch_client::{Client, Config};
use futures_util::StreamExt;

#[tokio::main(flavor = "current_thread")]
async fn main() -> etch_client::Result<()> {
    let mut args = std::env::args().skip(1);
    let service = args.next().unwrap_or_else(|| "services/kv".into());
    let calls: usize = args.next().and_then(|s| s.parse().ok()).unwrap_or(5);

    let directory = Client::connect(Config::from_env()?).await?;
    let manager = Manager::new(&directory, service.as_str())?;

    // Wait until the service has at least one endpoint.
    let mut sets = manager.resolve();
    let first = loop {
        match sets.next().await {
            Some(set) => {
                let set = set?;
                if !set.is_empty() {
                    break set;
                }
                println!("nobody offers {service} yet");
            }
            None => return Ok(()),
        }
    };
    for (key, endpoint) in &first {
        println!("found {key}: {}", endpoint.addr);
    }

    // Keep the second client's endpoints equal to the service's registered addresses.
    let addresses: Vec<String> = first.into_values().map(|endpoint| endpoint.addr).collect();
    let channel = Client::connect(addresses).await?;
    let following = tokio::spawn({
        let channel = channel.clone();
        async move { manager.follow(&channel).await }
    });
    for n in 0..calls {
        let answer = channel.get("greeting").await?;
        let member = answer.header.map_or(0, |header| header.member_id);
        println!("call {n}: answered by member {member:x}");
    }
    following.abort();
    Ok(())
}
