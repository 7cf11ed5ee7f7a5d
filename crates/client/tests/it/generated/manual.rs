// Generated from the manual by `cargo xtask generate`.
async fn connecting_1(client: Client) -> Outcome {
let client = etch_client::Client::connect(["127.0.0.1:2379"]).await?;
Ok(()) }
async fn connecting_2(client: Client) -> Outcome {
use etch_client::{Client, Config, Tls};

let tls = Tls::new()
    .ca_file("certs/shop/ca.crt")
    .identity_files("certs/shop/user.crt", "certs/shop/user.key");
let endpoints = ["https://10.0.0.11:2379", "https://10.0.0.12:2379", "https://10.0.0.13:2379"];
let client = Client::connect(Config::new(endpoints).tls(tls)).await?;
Ok(()) }
async fn keys_1(client: Client) -> Outcome {
client.put("shop/cart/7", "apples").await?;
let carts = client.get("shop/cart/").prefix().await?;
assert_eq!(carts.kvs[0].value, "apples");
client.delete("shop/cart/7").await?;
Ok(()) }
#[test] fn runs_keys_1() { run("keys", keys_1); }
async fn transactions_1(client: Client) -> Outcome {
use etch_client::{Compare, put};

loop {
    let (count, revision) = match client.get("shop/orders").await?.kvs.first() {
        Some(kv) => (str::from_utf8(&kv.value)?.parse::<u64>()?, kv.mod_revision),
        None => (0, 0),
    };
    let unchanged = Compare::mod_revision("shop/orders").equal(revision);
    let write = put("shop/orders", (count + 1).to_string());
    if client.txn().when(unchanged).then(write).await?.succeeded {
        break;
    }
}
Ok(()) }
#[test] fn runs_transactions_1() { run("transactions", transactions_1); }
async fn watches_1(client: Client) -> Outcome {
let mut config = std::collections::BTreeMap::new();
let mut updates = client.follow_prefix("shop/config/");
while let Some(update) = updates.next().await {
    match update {
        Ok(update) => update.apply_to(&mut config),
        Err(error) => eprintln!("the copy may be out of date: {error}"),
    }
    println!("{config:?}");
}
Ok(()) }
#[test] fn runs_watches_1() { run("watches", watches_1); }
async fn leases_1(client: Client) -> Outcome {
let session = etch_client::concurrency::Session::new(&client).ttl(10).await?;
client.put("shop/workers/7", "ready").lease(session.lease()).await?;
println!("the lease is lost: {}", session.lost().await);
Ok(()) }
#[test] fn runs_leases_1() { run("leases", leases_1); }
async fn locks_1(client: Client) -> Outcome {
use etch_client::concurrency::{Mutex, Session};
use etch_client::put;

let session = Session::new(&client).ttl(10).await?;
let guard = Mutex::exclusive(&session, "shop/locks/report").lock().await?;
while !guard.session().is_lost() {
    if let Ok(result) = client.txn().when(guard.is_owner()).then(put("shop/report", "done")).await {
        println!("written: {}", result.succeeded);
        break;
    }
    tokio::time::sleep(std::time::Duration::from_secs(1)).await; // a call fails if its member fails
}
guard.unlock().await?;
Ok(()) }
#[test] fn runs_locks_1() { run("locks", locks_1); }
async fn elections_1(client: Client) -> Outcome {
use etch_client::concurrency::{Election, Session};
use etch_client::put;

let session = Session::new(&client).ttl(10).await?;
let leadership = Election::new(&session, "shop/elections/mailer").campaign("worker-7").await?;
while !session.is_lost() {
    if let Err(error) = client.txn().when(leadership.is_leader()).then(put("shop/mailer", "worker-7")).await {
        eprintln!("{error}");
    }
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
}
println!("the lease is lost");
Ok(()) }
#[test] fn runs_elections_1() { run("elections", elections_1); }
async fn service_discovery_1(client: Client) -> Outcome {
use etch_client::concurrency::Session;
use etch_client::naming::{Endpoint, Manager};

let session = Session::new(&client).ttl(10).await?;
let service = Manager::new(&client, "shop/services/cart")?;
service.add("shop/services/cart/2", Endpoint::new("cart-2:8080"), session.lease()).await?;
assert_eq!(service.list().await?["shop/services/cart/2"].addr, "cart-2:8080");
Ok(()) }
#[test] fn runs_service_discovery_1() { run("service-discovery", service_discovery_1); }
async fn rust_client_1(client: Client) -> Outcome {
use etch_client::{Error, EtcdError};
use std::time::Duration;

match client.put("shop/color", "red").timeout(Duration::from_secs(2)).await {
    Ok(_) => {}
    Err(Error::NoEndpoint(why)) => println!("no server reached, nothing was written: {why}"),
    Err(error) if error.is(EtcdError::NoSpace) => println!("the database is full"),
    Err(error) if error.may_have_happened() => println!("read the key before you write again"),
    Err(error) => return Err(error.into()),
}
Ok(()) }
#[test] fn runs_rust_client_1() { run("rust-client", rust_client_1); }
async fn readme_1(client: Client) -> Outcome {
let cluster = etch_server::Cluster::start(3)?; // three members in this process
let client = cluster.client().await?;
client.put("greeting", "hello").await?;
assert_eq!(client.get("greeting").await?.kvs[0].value, "hello");
Ok(()) }
#[test] fn runs_readme_1() { run("readme", readme_1); }
