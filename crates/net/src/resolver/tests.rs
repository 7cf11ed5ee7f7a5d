//! Lookups with name servers on the loopback interface.

use hickory_proto::op::{Message, OpCode, ResponseCode};
use hickory_proto::rr::Record;
use hickory_proto::rr::rdata::{PTR, SRV};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, UdpSocket};

use super::*;

/// A `resolv.conf` line with a practically infinite timeout, so that a test hangs if a lookup
/// wrongly waits for an unresponsive server.
const NO_TIMEOUT: &str = "options timeout:100000\n";

fn records(name: &str) -> Vec<RData> {
    let ip = |text: &str| RData::from(text.parse::<IpAddr>().expect("an address"));
    let labels =
        |labels: &[&str]| Name::from_labels(labels.iter().map(|l| l.as_bytes())).expect("a name");
    match name {
        "m1.ns.svc.test" | "my_host.test" | "1234.svc.test" | "drops-ipv6.test" => {
            vec![ip("10.0.0.1")]
        }
        "m1.ns" | "1234.production.test" => vec![ip("10.0.0.2")],
        "both.test" => vec![ip("10.0.0.3"), ip("fd00::3")],
        "large.test" => (0..200).map(|n| ip(&format!("10.0.1.{n}"))).collect(),
        "_etcd._tcp.store.svc.test" => {
            vec![RData::SRV(SRV::new(0, 0, 7, labels(&["M_1", "test"])))]
        }
        "1.0.0.10.in-addr.arpa" => {
            [&["m1", "test"][..], &["a.b", "test"]].map(|name| RData::PTR(PTR(labels(name)))).into()
        }
        _ => Vec::new(),
    }
}

fn answer(query: &[u8]) -> Option<Message> {
    let query = Message::from_vec(query).expect("a query");
    let asked = &query.queries[0];
    let name = host_name(&asked.name).expect("a host name").to_lowercase();
    if name == "drops-ipv6.test" && asked.query_type == RecordType::AAAA {
        return None;
    }
    let mut answer = Message::response(query.id, OpCode::Query);
    answer.metadata.recursion_available = true;
    answer.metadata.response_code = match records(&name).is_empty() {
        true if name.ends_with("broken.test") => ResponseCode::ServFail,
        true => ResponseCode::NXDomain,
        false => ResponseCode::NoError,
    };
    let records = records(&name).into_iter().filter(|data| data.record_type() == asked.query_type);
    answer.add_answers(records.map(|data| Record::from_rdata(asked.name.clone(), 60, data)));
    answer.add_query(asked.clone());
    Some(answer)
}

/// Starts a name server for [`records`] on UDP and TCP. Over UDP, each answer is preceded by a
/// stray response with the wrong ID.
async fn name_server() -> SocketAddr {
    let (udp, tcp) = loop {
        let tcp = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        if let Ok(udp) = UdpSocket::bind(tcp.local_addr().expect("bound")).await {
            break (udp, tcp);
        }
    };
    let address = udp.local_addr().expect("bound");
    tokio::spawn(async move {
        let mut query = [0; 512];
        while let Ok((length, from)) = udp.recv_from(&mut query).await {
            let Some(mut answer) = answer(&query[..length]) else { continue };
            let mut stray = Message::error_msg(!answer.id, OpCode::Query, ResponseCode::NXDomain);
            stray.add_queries(answer.queries.clone());
            answer.metadata.truncation = answer.answers.len() > 100;
            for message in [stray, answer] {
                let bytes = message.to_vec().expect("encoded");
                let _ = udp.send_to(&bytes[..bytes.len().min(512)], from).await;
            }
        }
    });
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = tcp.accept().await {
            let mut query = vec![0; stream.read_u16().await.expect("a length").into()];
            stream.read_exact(&mut query).await.expect("a query");
            let bytes = answer(&query).expect("an answer").to_vec().expect("encoded");
            stream.write_u16(bytes.len() as u16).await.expect("sent");
            stream.write_all(&bytes).await.expect("sent");
        }
    });
    address
}

/// Starts a name server for [`records`] whose first `count` queries for the A records of `name` fail.
/// They get the error `code`, or no answer without a code.
async fn failing(name: &'static str, mut count: usize, code: Option<ResponseCode>) -> SocketAddr {
    let udp = UdpSocket::bind("127.0.0.1:0").await.expect("a port");
    let address = udp.local_addr().expect("bound");
    tokio::spawn(async move {
        let mut query = [0; 512];
        while let Ok((length, from)) = udp.recv_from(&mut query).await {
            let mut answer = answer(&query[..length]).expect("an answer");
            let asked = &answer.queries[0];
            let is_hit = host_name(&asked.name).is_some_and(|asked| asked == name);
            if is_hit && asked.query_type == RecordType::A && count > 0 {
                count -= 1;
                let Some(code) = code else { continue };
                answer.metadata.response_code = code;
                answer.answers.clear();
            }
            let _ = udp.send_to(&answer.to_vec().expect("encoded"), from).await;
        }
    });
    address
}

fn resolver(config: &str, hosts: &str, servers: &[SocketAddr]) -> Resolver {
    let parsed =
        Resolver::parse(&format!("search svc.test\n{NO_TIMEOUT}{config}"), hosts.to_owned());
    let servers =
        servers.iter().map(|&address| NameServer { address, ..parsed.servers[0] }).collect();
    Resolver { servers, ..parsed }
}

/// Resolves `host`, and returns the addresses separated by spaces, or the error message.
async fn found(resolver: &Resolver, host: &str) -> String {
    match resolver.addresses(host, 1).await {
        Ok(found) => found.iter().map(|a| a.ip().to_string()).collect::<Vec<_>>().join(" "),
        Err(error) => error.to_string(),
    }
}

#[tokio::test]
async fn names_are_completed_by_the_search_list_and_ndots() {
    let server = name_server().await;
    for (config, host, want) in [
        ("", "m1.ns", "10.0.0.2"),
        ("options ndots:2", "m1.ns", "10.0.0.1"),
        ("options ndots:2", "m1.ns.", "10.0.0.2"),
        ("search . broken.test other.test ns.svc.test.", "M1", "10.0.0.1"),
        ("", "My_Host.test", "10.0.0.1"),
        ("", "1234", "10.0.0.1"),
        ("", "both.test", "10.0.0.3 fd00::3"),
        ("options no-aaaa", "both.test", "10.0.0.3"),
        ("", "drops-ipv6.test", "10.0.0.1"),
        ("", "gone.test", &format!("lookup gone.test on {server}: no such host")),
        ("", "broken.test", &format!("lookup broken.test on {server}: server misbehaving")),
        ("", "a..b", "lookup a..b: no such host"),
        ("", "", "lookup : no such host"),
    ] {
        let found = found(&resolver(config, "", &[server]), host).await;
        // Accept a result without the IPv6 address: on a slow machine, the AAAA answer may arrive
        // after `IPV6_GRACE`.
        assert!(
            found == want || want.starts_with(&format!("{found} fd")),
            "{config} {host}: {found}"
        );
    }
    let resolver = resolver("", "", &[server]);
    let service = Service { host: "M_1.test.".to_owned(), port: 7, priority: 0, weight: 0 };
    assert_eq!(resolver.services("etcd", "store").await, Ok(vec![service]));
    assert_eq!(resolver.names([10, 0, 0, 1].into()).await, Ok(vec!["m1.test".to_owned()]));
    assert_eq!(resolver.addresses("large.test", 1).await.map(|all| all.len()), Ok(200));
}

#[tokio::test]
async fn a_failed_query_does_not_lead_to_the_next_search_domain() {
    const SEARCH: &str = "search other.test svc.test production.test\noptions attempts:1\n";
    let fails = |count| failing("1234.svc.test", count, Some(ResponseCode::ServFail));
    let fails_earlier = failing("1234.other.test", usize::MAX, Some(ResponseCode::ServFail));
    for (servers, want) in [
        (vec![fails(1).await], "10.0.0.1"),
        (vec![fails(usize::MAX).await, fails(1).await], "10.0.0.1"),
        (vec![fails(usize::MAX).await, name_server().await], "10.0.0.1"),
        (vec![fails(usize::MAX).await, fails_earlier.await], "10.0.0.1"),
        // As in Go, a search domain that always fails does not hide the later domains.
        (vec![fails(usize::MAX).await, fails(usize::MAX).await], "10.0.0.2"),
    ] {
        assert_eq!(found(&resolver(SEARCH, "", &servers), "1234").await, want, "{servers:?}");
    }
    let loses_one = failing("1234.svc.test", 1, None).await;
    let loses_all = failing("1234.svc.test", usize::MAX, None).await;
    for (server, want) in [(loses_one, "10.0.0.1"), (loses_all, "i/o timeout")] {
        let resolver = resolver(&format!("{SEARCH}options timeout:1"), "", &[server]);
        let found = found(&resolver, "1234").await;
        assert!(found.ends_with(want), "{found}");
    }
    let servers = [loses_all, fails(usize::MAX).await];
    let half_dead = resolver(&format!("{SEARCH}options timeout:1"), "", &servers);
    assert_eq!(found(&half_dead, "1234").await, "10.0.0.2");
    let loses_all = failing("m1.ns.svc.test", usize::MAX, None).await;
    let resolver = resolver("options ndots:5 timeout:1", "", &[loses_all]);
    assert_eq!(found(&resolver, "m1.ns").await, "10.0.0.2", "the name as given");
}

/// Starts a name server that answers after `delay`, and reports the name `unknown` as absent.
async fn partial(delay: Duration, unknown: &'static str) -> SocketAddr {
    let udp = UdpSocket::bind("127.0.0.1:0").await.expect("a port");
    let address = udp.local_addr().expect("bound");
    tokio::spawn(async move {
        let mut query = [0; 512];
        while let Ok((length, from)) = udp.recv_from(&mut query).await {
            let mut answer = answer(&query[..length]).expect("an answer");
            if host_name(&answer.queries[0].name).is_some_and(|asked| asked == unknown) {
                answer.metadata.response_code = ResponseCode::NXDomain;
                answer.answers.clear();
            }
            tokio::time::sleep(delay).await;
            let _ = udp.send_to(&answer.to_vec().expect("encoded"), from).await;
        }
    });
    address
}

#[tokio::test]
async fn a_slow_name_server_does_not_lead_to_the_next_search_domain() {
    const SEARCH: &str = "search svc.test production.test\noptions no-aaaa\n";
    let slow = partial(Duration::from_millis(600), "").await;
    let fast = partial(Duration::ZERO, "1234.svc.test").await;
    assert_eq!(found(&resolver(SEARCH, "", &[fast]), "1234").await, "10.0.0.2");
    assert_eq!(found(&resolver(SEARCH, "", &[slow, fast]), "1234").await, "10.0.0.1");
}

#[tokio::test]
async fn a_silent_name_server_does_not_hide_later_search_domains() {
    const SEARCH: &str = "search other.test svc.test\noptions timeout:1 attempts:5\n";
    let socket = UdpSocket::bind("127.0.0.1:0").await.expect("a port");
    let servers = [socket.local_addr().expect("bound"), name_server().await];
    assert_eq!(found(&resolver(SEARCH, "", &servers), "1234").await, "10.0.0.1");
}

#[tokio::test]
async fn silent_name_servers_are_passed_over() {
    let socket = UdpSocket::bind("127.0.0.1:0").await.expect("a port");
    let silent = socket.local_addr().expect("bound");
    let resolver = resolver("", "", &[silent, silent, name_server().await]);
    assert_eq!(found(&resolver, "1234").await, "10.0.0.1");
}

#[tokio::test]
async fn a_closed_port_fails_at_once_and_is_not_the_hosts_refusal() {
    // Simulate a closed port with a UDP socket that is connected to itself. It reserves the port,
    // and the kernel refuses packets from other senders.
    let socket = UdpSocket::bind("127.0.0.1:0").await.expect("a port");
    let closed = socket.local_addr().expect("bound");
    socket.connect(closed).await.expect("connected");
    let error = resolver("", "", &[closed]).addresses("m1", 1).await.expect_err("no server");
    assert_eq!(error.to_string(), format!("lookup m1 on {closed}: udp: connection refused"));
    assert_eq!(std::io::Error::from(error).kind(), std::io::ErrorKind::Other);
}

#[tokio::test]
async fn the_hosts_file_comes_first() {
    let hosts = "10.1.0.1 m1.ns My_Host 77 # both.test\nbad m1.ns\n\nfe80::1%lo\tm1.ns.\n";
    let resolver = resolver("options ndots:5", hosts, &[name_server().await]);
    for (host, want) in [
        ("m1.ns", "10.1.0.1 fe80::1"),
        ("my_host.", "10.1.0.1"),
        ("77", "10.1.0.1"),
        ("localhost", "127.0.0.1 ::1"),
    ] {
        assert_eq!(found(&resolver, host).await, want, "{host}");
    }
    assert_eq!(
        resolver.names([10, 1, 0, 1].into()).await.expect("names"),
        ["m1.ns", "My_Host", "77"]
    );
}

#[test]
fn without_a_name_server_this_machine_is_asked() {
    let servers = |config| -> Vec<String> {
        Resolver::parse(config, String::new())
            .servers
            .iter()
            .map(|s| s.address.to_string())
            .collect()
    };
    assert_eq!(servers(""), ["127.0.0.1:53", "[::1]:53"]);
    assert_eq!(servers("nameserver x\nnonsense\nnameserver fe80::1%lo"), ["[fe80::1%1]:53"]);
}
