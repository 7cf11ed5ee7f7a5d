//! Checks whether a certificate is valid for a name or an address, by Go's rules.

use std::net::IpAddr;

use crate::leaf::Leaf;

/// Whether a certificate's SANs match `host`. An IP address, with or without brackets, is compared with the IP SANs;
/// anything else with the DNS SANs, whose first label may be `*`.
pub(crate) fn stands_for(host: &str, dns_names: &[String], addresses: &[IpAddr]) -> bool {
    let bare = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(host);
    if let Ok(address) = bare.parse::<IpAddr>() {
        return addresses.iter().any(|own| own.to_canonical() == address.to_canonical());
    }
    let host = host.to_ascii_lowercase();
    let host = host.trim_suffix('.');
    if host.is_empty() {
        return false;
    }
    dns_names.iter().any(|name| matches(&name.to_ascii_lowercase(), host))
}

fn matches(pattern: &str, host: &str) -> bool {
    let pattern = pattern.trim_suffix('.');
    match pattern.strip_prefix("*.") {
        Some(rest) => {
            host.split_once('.').is_some_and(|(first, tail)| !first.is_empty() && tail == rest)
        }
        None => pattern == host,
    }
}

/// Go's message for a certificate that does not match the dialed host.
pub(crate) fn mismatch(host: &str, leaf: &Leaf) -> String {
    let is_address = host.parse::<IpAddr>().is_ok();
    if is_address && leaf.addresses.is_empty() {
        return format!(
            "cannot validate certificate for {host} because it doesn't contain any IP SANs"
        );
    }
    let valid: Vec<String> = if is_address {
        leaf.addresses.iter().map(ToString::to_string).collect()
    } else {
        leaf.dns_names.clone()
    };
    if !valid.is_empty() {
        return format!("certificate is valid for {}, not {host}", valid.join(", "));
    }
    if leaf.addresses.is_empty() && leaf.common_name.eq_ignore_ascii_case(host) {
        return "certificate relies on legacy Common Name field, use SANs instead".to_owned();
    }
    format!("certificate is not valid for any names, but wanted to match {host}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_addresses_are_told_apart() {
        let names = ["a.example.com".to_owned(), "*.b.example".to_owned(), "10.0.0.9".to_owned()];
        let addresses: Vec<IpAddr> =
            ["10.0.0.1", "::1"].iter().map(|text| text.parse().expect("an address")).collect();
        for (host, is) in [
            ("a.example.com", true),
            ("A.Example.COM", true),
            ("a.example.com.", true),
            ("b.example.com", false),
            ("x.b.example", true),
            ("x.y.b.example", false),
            ("b.example", false),
            (".b.example", false),
            ("10.0.0.1", true),
            ("[::1]", true),
            ("::ffff:10.0.0.1", true),
            ("10.0.0.2", false),
            // An IP address in a DNS SAN does not match.
            ("10.0.0.9", false),
            ("", false),
        ] {
            assert_eq!(stands_for(host, &names, &addresses), is, "{host}");
        }
    }
}
