//! Entry points for the fuzz targets. They use no network, file or environment variable.

use std::net::IpAddr;

use futures_util::FutureExt as _;

use crate::hosts::Hosts;
use crate::tunnel::Proxy;

/// Looks up the names of an address in the text of `/etc/hosts`.
pub fn host_names(text: &str, ip: IpAddr) -> Vec<String> {
    Hosts(text.to_owned()).names(ip)
}

/// Chooses the proxy for `host`, and reads `response` as its response to CONNECT. If the tunnel is open, returns the bytes
/// that follow the header.
pub fn tunnel<'r>(
    host: &str,
    env: impl Fn(&str) -> Option<String>,
    response: &'r [u8],
) -> Option<&'r [u8]> {
    let proxy = Proxy::choose(host, 2379, env).ok()??;
    let stream = tokio::io::join(response, Vec::new());
    Some(proxy.handshake(stream, host, 2379).now_or_never()?.ok()?.into_inner().0)
}
