//! Three members within this process. One of them is stopped and started again while a client writes.

use std::error::Error;
use std::time::Duration;

use etch_server::Cluster;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut cluster = Cluster::start(3)?;
    println!("three members serve at {}", cluster.client_urls().join(", "));
    let client = cluster.client().await?;
    client.put("color", "blue").await?;

    cluster.stop_member(0)?;
    client.put("color", "green").await?;

    cluster.start_member(0)?;
    let member = cluster.member(0).ok_or("m0 runs")?;
    member.wait_ready(Duration::from_secs(30))?;
    let answer = member.client().await?.get("color").serializable().await?;
    println!("m0 has caught up: color = {:?}", answer.kvs[0].value);

    // Dropping the cluster ends its threads and removes its files.
    Ok(())
}
