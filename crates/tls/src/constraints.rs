//! Name constraints of a CA (RFC 5280, 4.2.1.10).

use std::net::IpAddr;

use x509_parser::prelude::{GeneralName, GeneralSubtree, NameConstraints};

/// Whether every constrained name type is supported.
pub(crate) fn are_known(constraints: &NameConstraints<'_>) -> bool {
    let known = |tree: &GeneralSubtree<'_>| {
        use GeneralName::{DNSName, IPAddress, RFC822Name, URI};
        matches!(tree.base, DNSName(_) | IPAddress(_) | RFC822Name(_) | URI(_))
    };
    trees(&constraints.permitted_subtrees).chain(trees(&constraints.excluded_subtrees)).all(known)
}

/// Whether an authority with these constraints may issue a certificate with these names.
pub(crate) fn allow(constraints: &NameConstraints<'_>, names: &[GeneralName<'_>]) -> bool {
    names.iter().all(|name| {
        let same_kind = |tree: &&GeneralSubtree<'_>| {
            std::mem::discriminant(&tree.base) == std::mem::discriminant(name)
        };
        let mut permitted = trees(&constraints.permitted_subtrees).filter(same_kind).peekable();
        let mut excluded = trees(&constraints.excluded_subtrees).filter(same_kind);
        let is_permitted = permitted.peek().is_none()
            || permitted.any(|tree| is_within(name, &tree.base, false) == Some(true));
        // A name that cannot be compared counts as excluded.
        is_permitted && !excluded.any(|tree| is_within(name, &tree.base, true) != Some(false))
    })
}

fn trees<'t, 'a>(
    trees: &'t Option<Vec<GeneralSubtree<'a>>>,
) -> impl Iterator<Item = &'t GeneralSubtree<'a>> {
    trees.iter().flatten()
}

/// Returns whether `name` is within the constraint subtree `tree`, or `None` if they cannot be
/// compared. If `any` is set, a wildcard name counts as within the subtree if it could match any
/// name there.
fn is_within(name: &GeneralName<'_>, tree: &GeneralName<'_>, any: bool) -> Option<bool> {
    match (name, tree) {
        (GeneralName::DNSName(name), GeneralName::DNSName(tree)) => {
            Some(is_subdomain(name, tree, any))
        }
        (GeneralName::IPAddress(name), GeneralName::IPAddress(tree)) => {
            let (address, mask) = tree.split_at(tree.len() / 2);
            let mut bits = name.iter().zip(address).zip(mask);
            let is_same_size = name.len() == address.len() && address.len() == mask.len();
            Some(is_same_size && bits.all(|((name, tree), mask)| name & mask == tree & mask))
        }
        (GeneralName::RFC822Name(name), GeneralName::RFC822Name(tree)) => {
            let (user, host) = name.rsplit_once('@')?;
            Some(match tree.rsplit_once('@') {
                Some((one, at)) => one == user && at.eq_ignore_ascii_case(host),
                None => is_subdomain(host, tree, any),
            })
        }
        (GeneralName::URI(name), GeneralName::URI(tree)) => {
            let (_, rest) = name.split_once("://")?;
            let authority = rest.split(['/', '?', '#']).next()?;
            let host = authority.rsplit('@').next()?;
            let host = host.split_once(':').map_or(host, |(host, _)| host);
            if host.is_empty() || host.starts_with('[') || host.parse::<IpAddr>().is_ok() {
                return None;
            }
            Some(is_subdomain(host, tree, any))
        }
        _ => None,
    }
}

/// Whether a host is in a domain, compared by label from the right. A leading dot matches only subdomains.
fn is_subdomain(host: &str, domain: &str, any: bool) -> bool {
    if domain.is_empty() {
        return true;
    }
    let (domain, below) = match domain.strip_prefix('.') {
        Some(domain) => (domain, 1),
        None => (domain, 0),
    };
    let host: Vec<&str> = host.trim_end_matches('.').rsplit('.').collect();
    let domain: Vec<&str> = domain.rsplit('.').collect();
    host.len() >= domain.len() + below
        && domain
            .iter()
            .zip(&host)
            .all(|(domain, host)| host.eq_ignore_ascii_case(domain) || any && *host == "*")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn subtrees<'a>(names: &[GeneralName<'a>]) -> Option<Vec<GeneralSubtree<'a>>> {
        let trees = names.iter().map(|base| GeneralSubtree { base: base.clone() });
        (!names.is_empty()).then(|| trees.collect())
    }

    #[test]
    fn names_outside_the_constraints_are_refused() {
        use GeneralName::{DNSName, IPAddress, RFC822Name, URI};
        let ten = IPAddress(&[10, 0, 0, 0, 255, 0, 0, 0]);
        for (permitted, excluded, name, is_allowed) in [
            (vec![DNSName("example.com")], vec![], DNSName("a.Example.com"), true),
            (vec![DNSName("example.com")], vec![], DNSName("example.com"), true),
            (vec![DNSName(".example.com")], vec![], DNSName("example.com"), false),
            (vec![DNSName("example.com")], vec![], DNSName("badexample.com"), false),
            (vec![DNSName("a.example.com")], vec![], DNSName("*.example.com"), false),
            (vec![], vec![DNSName("a.example.com")], DNSName("*.example.com"), false),
            (vec![], vec![DNSName("a.example.com")], DNSName("b.example.com"), true),
            (vec![DNSName("example.com")], vec![], IPAddress(&[10, 1, 2, 3]), true),
            (vec![ten.clone()], vec![], IPAddress(&[10, 1, 2, 3]), true),
            (vec![ten.clone()], vec![], IPAddress(&[11, 1, 2, 3]), false),
            (vec![ten.clone()], vec![], IPAddress(&[0; 16]), false),
            (vec![], vec![ten], IPAddress(&[10, 1, 2, 3]), false),
            (vec![RFC822Name("b.c")], vec![], RFC822Name("a@b.c"), true),
            (vec![RFC822Name("x@b.c")], vec![], RFC822Name("a@b.c"), false),
            (vec![URI("b.c")], vec![], URI("spiffe://a.b.c/x"), true),
            (vec![URI("b.c")], vec![], URI("spiffe://10.0.0.1/x"), false),
            (vec![], vec![URI("b.c")], URI("urn:x"), false),
        ] {
            let constraints = NameConstraints {
                permitted_subtrees: subtrees(&permitted),
                excluded_subtrees: subtrees(&excluded),
            };
            let names = std::slice::from_ref(&name);
            assert_eq!(allow(&constraints, names), is_allowed, "{constraints:?} {name:?}");
        }
    }
}
