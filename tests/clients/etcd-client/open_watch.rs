//! `watch()` of etcd-client returns when the response headers arrive. No later write may be missed,
//! also if the watch goes through the gRPC proxy. `run-etcd-client.sh` adds this test to the crate's own.

use etcd_client::{Client, Error};

#[tokio::test]
async fn a_watch_sees_the_first_write_after_it_has_returned() -> Result<(), Error> {
    let endpoint = |name| [std::env::var(name).expect("an address")];
    let mut member = Client::connect(endpoint("MEMBER"), None).await?;
    let mut proxy = Client::connect(endpoint("PROXY"), None).await?;
    let mut missed = 0;
    for round in 0..500 {
        let key = format!("open-watch/{round}");
        let mut watch = proxy.watch(&*key, None).await?;
        member.put(&*key, "first", None).await?;
        assert!(watch.message().await?.expect("a response").created());
        member.put(&*key, "second", None).await?;
        let response = watch.message().await?.expect("a response");
        missed += usize::from(response.events()[0].kv().expect("a key").value() != b"first");
    }
    assert_eq!(missed, 0, "events were missed");
    Ok(())
}
