//! Which certificates of a chain a revocation list concerns.

use rustls::pki_types::UnixTime;

use super::*;
use crate::chain::Trusted;
use crate::crl::Revoked;

type Ca = CertifiedIssuer<'static, KeyPair>;

fn issue(name: &str, serial: u64, issuer: &Ca) -> Ca {
    let mut params = authority_params(name);
    params.serial_number = Some(serial.into());
    CertifiedIssuer::signed_by(params, KeyPair::generate().expect("a key"), issuer).expect("signed")
}

#[test]
fn a_serial_number_counts_only_for_its_issuer_if_that_issuer_is_known() {
    let (root, second_root, unknown) =
        (authority("root"), authority("second"), authority("unknown"));
    let middle = issue("middle", 1000, &root);
    let (retired, member) = (issue("retired", 1000, &middle), issue("member", 1001, &middle));
    let mut trusted = Trusted::default();
    for ca in [&root, &second_root] {
        trusted.add(ca.der().clone()).expect("a CA");
    }
    let trusted = Arc::new(trusted);
    for (why, issuer, serial, chain, is_revoked) in [
        ("its own number", &middle, 1000, vec![&retired, &middle], true),
        ("its CA has the same number", &middle, 1000, vec![&member, &middle], false),
        ("its CA is revoked", &root, 1000, vec![&member, &middle], true),
        ("a number of the root", &root, 1001, vec![&member, &middle], false),
        ("a number of another CA in the file", &second_root, 1001, vec![&member, &middle], false),
        ("an unknown issuer has its number", &unknown, 1001, vec![&member, &middle], true),
        ("an unknown issuer has its CA's number", &unknown, 1000, vec![&member, &middle], false),
        ("it sends the unknown issuer", &unknown, 1001, vec![&member, &middle, &unknown], true),
    ] {
        let list = Revoked::parse(&revocation_list(issuer, &[serial]), &trusted).expect(why);
        let checked = list.check(chain.iter().map(|cert| cert.der()), UnixTime::now());
        assert_eq!(checked.is_err(), is_revoked, "{why}");
    }
}

#[test]
fn a_revoked_ca_is_refused_whether_or_not_its_issuer_is_known() {
    let (root, decoy, respelled) = (authority("root"), authority("middle"), authority("MIDDLE"));
    let middle = issue("middle", 10, &root);
    let low = issue("low", 20, &middle);
    let user = issue("user", 30, &low);
    for (why, ca, issuer, serial, chain) in [
        ("a decoy has the issuer's name", &root, &middle, 20, vec![&user, &low, &decoy, &middle]),
        ("the issuer is above the CA file", &middle, &root, 10, vec![&user, &low, &middle]),
        ("the list spells the name differently", &root, &respelled, 20, vec![&user, &low, &middle]),
    ] {
        let mut trusted = Trusted::default();
        trusted.add(ca.der().clone()).expect("a CA");
        let trusted = Arc::new(trusted);
        let list = Revoked::parse(&revocation_list(issuer, &[serial]), &trusted).expect(why);
        let checked = list.check(chain.iter().map(|cert| cert.der()), UnixTime::now());
        assert!(checked.is_err(), "{why}");
    }
}
