//! Addresses, lists of members, and the tunnel through an HTTP proxy. No target resolves a name or opens a connection.

use etch_net::{Address, InitialCluster, Network, fuzzing, peer_urls, urls};

use crate::Target;

/// The input is an endpoint, a peer URL, a network, a list of members or the text of `/etc/hosts`.
pub const ADDRESSES: Target =
    Target { name: "addresses", run: addresses, seeds: address_seeds, memory: 4 << 20 };

/// The input has one line each for the host, `HTTPS_PROXY` and `NO_PROXY`. The rest is the response to CONNECT.
pub const TUNNEL: Target =
    Target { name: "tunnel", run: |input| _ = tunnel(input), seeds: tunnel_seeds, memory: 1 << 20 };

fn addresses(input: &[u8]) {
    let text = &*String::from_utf8_lossy(input);
    let _ = (Address::of_endpoint(text, false), Address::of_endpoint(text, true));
    let _ = (Address::of_url(text), urls::without_password(text), peer_urls::check_for_etcd(text));
    let _ = (urls::parse_peer_urls(&[text]), urls::Url::unchecked(text).port());
    let _ = InitialCluster::parse(text).map(|members| members.check_urls_differ("the list"));
    let _ = etch_config::parse_member_list(text);
    let _ = fuzzing::host_names(text, [127, 0, 0, 1].into());
    if let Some(network) = Network::parse(text) {
        assert_eq!(Network::parse(&network.to_string()), Some(network));
    }
}

fn address_seeds() -> Vec<Vec<u8>> {
    [
        "a.test:2379",
        "https://u:p%40@[fe80::1%25eth0]:2380/é?q#f",
        "dns:///a.test:1",
        "unixs://a:1",
        "unix:/tmp/a",
        "192.0.2.0/24",
        "::ffff:192.0.2.1/120",
        "a=http://a.test:1,a=unix://a:2,b=https://[::1]:3",
        "# members\r\na = http://192.0.2.1:2380\né=http://b.test:2380 # new\n",
        "127.0.0.1\tlocalhost a.test. # note\n::ffff:127.0.0.1 b\n",
    ]
    .map(Vec::from)
    .into()
}

/// Returns the first bytes in the tunnel, if the proxy has opened one.
fn tunnel(input: &[u8]) -> Option<&[u8]> {
    let mut parts = input.splitn(4, |byte| *byte == b'\n');
    let mut line = || parts.next().map(String::from_utf8_lossy);
    let host = line()?;
    let proxy = line()?;
    let exempt = line()?;
    let env = |name: &str| match name {
        "HTTPS_PROXY" => Some(proxy.to_string()),
        "NO_PROXY" => Some(exempt.to_string()),
        _ => None,
    };
    fuzzing::tunnel(&host, env, parts.next()?)
}

fn tunnel_seeds() -> Vec<Vec<u8>> {
    let seeds = [
        "a.test\nhttp://u:p%40@proxy.test:3128/\n*.b.test,.c,a.test:1\nHTTP/1.1 200 OK\r\nVia: é\r\n\r\nrest",
        "192.0.2.1\n[::1]\n192.0.2.128/25, ::/64,[::2]:2379\nHTTP/1.0 200\n\nrest",
    ];
    for seed in seeds {
        assert_eq!(tunnel(seed.as_bytes()), Some(&b"rest"[..]), "{seed}");
    }
    seeds.map(Vec::from).into()
}
