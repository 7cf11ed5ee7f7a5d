// Generated from docs/developers/rust-client.md by `cargo xtask generate`.
#[expect(dead_code)] fn example_1() { run(async |client| {
use etch_client::{Client, Config, Tls};

// Plain
let client = Client::connect(["127.0.0.1:2379"]).await?;

// Three members, TLS, a user
let config = Config::new(["https://db1:2379", "https://db2:2379", "https://db3:2379"])
    .tls(Tls::new().ca_file("ca.crt").identity_files("client.crt", "client.key"))
    .user("shop", "secret");
let client = Client::connect(config).await?;

// The same variables as etchctl: ETCDCTL_ENDPOINTS, ETCDCTL_USER, ...
let client = Client::connect(Config::from_env()?).await?;
Ok(()) }); }
#[test] fn example_2() { run(async |client| {
client.put("color", "blue").await?;

let answer = client.get("color").await?;
assert_eq!(answer.kvs[0].value, "blue");

client.delete("color").await?;
Ok(()) }); }
#[test] fn example_3() { run(async |client| {
for n in 0..3 {
    client.put(format!("shop/cart/{n}"), "apples").await?;
}
let carts = client.get("shop/cart/").prefix().await?;
assert_eq!(carts.kvs.len(), 3);

let count = client.get("shop/cart/").prefix().count_only().await?.count;
assert_eq!(count, 3);
Ok(()) }); }
#[test] fn example_4() { run(async |client| {
let state = client.get("shop/").prefix().await?;
let next = state.header.map_or(0, |header| header.revision) + 1;
let mut watch = client.watch("shop/").prefix().rev(next).await?;

client.put("shop/open", "yes").await?;

if let Some(response) = watch.next().await {
    for event in response?.events {
        println!("{:?}", event.kv);
    }
}
Ok(()) }); }
#[test] fn example_5() { run(async |client| {
use etch_client::{Compare, put};

client.put("stock", "7").await?;
let stock = client.get("stock").await?.kvs.remove(0);

let answer = client
    .txn()
    .when(Compare::mod_revision("stock").equal(stock.mod_revision))
    .then(put("stock", "6"))
    .await?;
assert!(answer.succeeded);
Ok(()) }); }
#[test] fn example_6() { run(async |client| {
client.put("alice", "100").await?;
client.put("bob", "0").await?;

client
    .stm()
    .run(|tx| async move {
        let alice = tx.get("alice").await?;
        tx.put("bob", alice);
        tx.put("alice", "0");
        Ok(())
    })
    .await?;
assert_eq!(client.get("bob").await?.kvs[0].value, "100");
Ok(()) }); }
#[test] fn example_7() { run(async |client| {
let lease = client.lease_grant(10).await?.id; // seconds
client.put("workers/7", "here").lease(lease).await?;

let mut alive = client.lease_keep_alive(lease).await?; // renews until it is dropped
if let Some(renewal) = alive.next().await {
    println!("{} s left", renewal?.ttl);
}
Ok(()) }); }
#[test] fn example_8() { run(async |client| {
use etch_client::concurrency::{Mutex, Session};

let session = Session::new(&client).ttl(10).await?;
let guard = Mutex::new(&session, "locks/printer").lock().await?;
println!("pass this number on to what the lock protects: {}", guard.fencing());
guard.unlock().await?;
session.close().await?;
Ok(()) }); }
#[test] fn example_9() { run(async |client| {
use etch_client::concurrency::{Election, Session};

let session = Session::new(&client).ttl(10).await?;
let leadership = Election::new(&session, "jobs/leader").campaign("worker 7").await?;
// This program leads now, until session.lost() completes.
leadership.resign().await?;
Ok(()) }); }
#[test] fn example_10() { run(async |client| {
use etch_client::{Error, EtcdError};
use std::time::Duration;

match client.put("color", "red").timeout(Duration::from_secs(2)).await {
    Ok(_) => {}
    Err(Error::NoEndpoint(why)) => println!("no server reached, nothing was written: {why}"),
    Err(error) if error.is(EtcdError::NoSpace) => println!("the database is full; this write may be stored"),
    Err(error) if error.may_have_happened() => println!("read the key before you write again"),
    Err(error) => return Err(error.into()),
}
Ok(()) }); }
