//! Tests of which certificates are accepted: the cases in the table of docs/reference/certificates.md, and
//! deliberately invalid chains.

use rcgen::{
    Certificate as Made, CustomExtension, ExtendedKeyUsagePurpose, GeneralSubtree, Issuer,
    NameConstraints, SigningKey,
};
use rustls::pki_types::UnixTime;

use super::*;
use crate::certificate::Certificate;
use crate::chain::{Purpose, Trusted};

/// A certificate with its private key. Tests can sign other certificates with it, even if it is not
/// a CA.
struct Signer {
    made: Made,
    issuer: Issuer<'static, KeyPair>,
}

fn named(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params
}

fn edited(name: &str, edit: impl FnOnce(&mut CertificateParams)) -> CertificateParams {
    let mut params = named(name);
    edit(&mut params);
    params
}

fn ca(name: &str) -> CertificateParams {
    edited(name, |params| params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained))
}

impl Signer {
    fn root(params: CertificateParams) -> Signer {
        let key = KeyPair::generate().expect("a key");
        let made = params.self_signed(&key).expect("signed");
        Signer { made, issuer: Issuer::new(params, key) }
    }

    fn sign(&self, params: CertificateParams) -> Signer {
        let key = KeyPair::generate().expect("a key");
        let made = params.signed_by(&key, &self.issuer).expect("signed");
        Signer { made, issuer: Issuer::new(params, key) }
    }
}

fn algorithms() -> crate::signature::Algorithms {
    rustls::crypto::aws_lc_rs::default_provider().signature_verification_algorithms.all
}

/// The result for a client that presents `leaf` and the intermediates `sent` to a server that trusts `trusted`.
fn verdict(trusted: &[&[u8]], leaf: &[u8], sent: &[&[u8]]) -> String {
    let mut all = Trusted::default();
    for der in trusted {
        all.add(CertificateDer::from(der.to_vec())).expect("a certificate");
    }
    let parse = |der| Certificate::parse(der).expect("a certificate");
    let sent: Vec<_> = sent.iter().map(|der| parse(der)).collect();
    let leaf = parse(leaf);
    let now = UnixTime::now();
    match all.verify(&leaf, &sent, Purpose::Client, now, algorithms()) {
        Ok(_) => "yes".to_owned(),
        Err(why) => crate::reasons::of_io(&std::io::Error::other(rustls::Error::from(why)))
            .replace("tls: failed to verify certificate: x509: ", ""),
    }
}

/// Encodes a DER element.
fn element(tag: u8, content: &[u8]) -> Vec<u8> {
    let length = content.len();
    let mut der = match length {
        0..=0x7f => vec![tag, length as u8],
        0x80..=0xff => vec![tag, 0x81, length as u8],
        _ => vec![tag, 0x82, (length >> 8) as u8, length as u8],
    };
    der.extend(content);
    der
}

/// Converts a certificate to X.509 version 1 by removing its extensions, and signs it again.
fn version1(cert: &[u8], issuer: &KeyPair) -> Vec<u8> {
    let split = |der: &[u8]| {
        let (_, content, rest) = crate::signature::element(der).expect("DER");
        (content.to_vec(), rest.to_vec())
    };
    let (parts, _) = split(cert);
    let (mut fields, rest) = split(&parts);
    let (algorithm, _) = split(&rest);
    // Drop the first field, the version. A certificate without that field is version 1.
    let (_, after) = split(&fields);
    fields = after;
    let mut tbs = Vec::new();
    while !fields.is_empty() && fields[0] != 0xa3 {
        let (_, rest) = split(&fields);
        tbs.extend(&fields[..fields.len() - rest.len()]);
        fields = rest;
    }
    let tbs = element(0x30, &tbs);
    let signature = issuer.sign(&tbs).expect("signed");
    let mut bits = vec![0];
    bits.extend(signature);
    element(0x30, &[tbs, element(0x30, &algorithm), element(3, &bits)].concat())
}

#[test]
fn what_go_accepts_and_is_safe_is_accepted() {
    let root = Signer::root(ca("root"));
    let der = |signer: &Signer| signer.made.der().to_vec();
    let trusted = der(&root);
    let with = |change: &dyn Fn(&mut CertificateParams)| der(&root.sign(edited("ann", change)));
    let usages = |list: Vec<ExtendedKeyUsagePurpose>| {
        with(&|params| params.extended_key_usages.clone_from(&list))
    };
    let critical = |oid: &[u64]| {
        let mut extension = CustomExtension::from_oid_content(oid, vec![5, 0]);
        extension.set_criticality(true);
        with(&|params| params.custom_extensions = vec![extension.clone()])
    };
    use ExtendedKeyUsagePurpose::{Any, ClientAuth, ServerAuth};
    for (what, leaf, want) in [
        ("plain", with(&|_| {}), "yes"),
        ("version 1", version1(&with(&|_| {}), root.issuer.key()), "yes"),
        ("CA:TRUE", der(&root.sign(ca("ann"))), "yes"),
        ("CA:FALSE", with(&|params| params.is_ca = IsCa::ExplicitNoCa), "yes"),
        ("for clients", usages(vec![ClientAuth]), "yes"),
        ("for both", usages(vec![ServerAuth, ClientAuth]), "yes"),
        ("for anything", usages(vec![Any]), "yes"),
        (
            "for servers",
            usages(vec![ServerAuth]),
            "certificate specifies an incompatible key usage",
        ),
        (
            "an unknown critical extension",
            critical(&[1, 3, 6, 1, 4, 1, 55555, 1]),
            "unhandled critical extension",
        ),
    ] {
        assert_eq!(verdict(&[&trusted], &leaf, &[]), want, "{what}");
    }
}

#[test]
fn only_authorities_vouch_for_others() {
    let der = |signer: &Signer| signer.made.der().to_vec();
    let no_ca = |name: &str| edited(name, |params| params.is_ca = IsCa::ExplicitNoCa);
    let root = Signer::root(ca("root"));
    let mut no_signing = ca("signs nothing");
    no_signing.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    let alone = |name: &str| {
        format!(
            "certificate signed by unknown authority ({name:?} is trusted for itself alone: it is no CA)"
        )
    };
    for (params, name) in [
        (no_ca("alice"), "alice"),
        // An X.509 version 3 certificate without the basic constraints extension.
        (named("alice"), "alice"),
        (no_signing, "signs nothing"),
    ] {
        for pinned in [Signer::root(params.clone()), root.sign(params)] {
            let signed = pinned.sign(named("root"));
            assert_eq!(verdict(&[&der(&pinned)], &der(&pinned), &[]), "yes", "{name}");
            assert_eq!(verdict(&[&der(&pinned)], &der(&signed), &[]), alone(name));
        }
    }

    // X.509 version 1 has no CA flag. A self-issued version 1 certificate counts as a root CA, but
    // a version 1 certificate from another issuer does not.
    let old_root = Signer::root(named("old"));
    let old = version1(&der(&old_root), old_root.issuer.key());
    assert_eq!(verdict(&[&old], &der(&old_root.sign(named("ann"))), &[]), "yes");
    let client = root.sign(named("old"));
    let old = version1(&der(&client), root.issuer.key());
    assert_eq!(verdict(&[&old], &old, &[]), "yes");
    assert_eq!(verdict(&[&old], &der(&client.sign(named("ann"))), &[]), alone("old"));

    // An intermediate certificate must also be a CA to sign other certificates.
    let middle = root.sign(ca("middle"));
    let leaf = der(&middle.sign(named("ann")));
    assert_eq!(verdict(&[&der(&root)], &leaf, &[&der(&middle)]), "yes");
    let unknown = "certificate signed by unknown authority";
    assert_eq!(verdict(&[&der(&root)], &leaf, &[]), unknown);
    let sibling = root.sign(no_ca("bob"));
    let leaf = der(&sibling.sign(named("root")));
    let unauthorized = "certificate is not authorized to sign other certificates";
    assert_eq!(verdict(&[&der(&root)], &leaf, &[&der(&sibling)]), unauthorized);
    let old = version1(&der(&sibling), root.issuer.key());
    assert_eq!(verdict(&[&der(&root)], &leaf, &[&old]), unauthorized);
}

#[test]
fn authorities_stay_within_their_limits() {
    let der = |signer: &Signer| signer.made.der().to_vec();
    let short = edited("short", |params| {
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.name_constraints = Some(NameConstraints {
            permitted_subtrees: vec![GeneralSubtree::DnsName("example.com".to_owned())],
            excluded_subtrees: Vec::new(),
        });
    });
    let root = Signer::root(short);
    let trusted = der(&root);
    let host = |name: &str| {
        let mut params = CertificateParams::new(vec![name.to_owned()]).expect("a name");
        params.distinguished_name = named("ann").distinguished_name;
        params
    };
    assert_eq!(verdict(&[&trusted], &der(&root.sign(host("a.example.com"))), &[]), "yes");
    assert_eq!(
        verdict(&[&trusted], &der(&root.sign(host("a.example.org"))), &[]),
        "a root or intermediate certificate is not authorized to sign for this name"
    );
    let middle = root.sign(ca("middle"));
    assert_eq!(
        verdict(&[&trusted], &der(&middle.sign(named("ann"))), &[&der(&middle)]),
        "too many intermediates for path length constraint"
    );
    let mut only_servers = ca("for servers");
    only_servers.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let root = Signer::root(only_servers);
    assert_eq!(
        verdict(&[&der(&root)], &der(&root.sign(named("ann"))), &[]),
        "certificate specifies an incompatible key usage"
    );
}

/// Many CAs with the same name that have all signed each other form a huge number of candidate
/// chains. The search must stop at the limit of signature checks.
#[test]
fn a_maze_of_authorities_is_left_early() {
    let key = KeyPair::generate().expect("a key");
    let stranger = Signer::root(ca("root"));
    let maze: Vec<Vec<u8>> = (0..40)
        .map(|number| {
            let mut params = ca("maze");
            params.subject_alt_names =
                vec![rcgen::SanType::DnsName(format!("n{number}").try_into().expect("a name"))];
            params.self_signed(&key).expect("signed").der().to_vec()
        })
        .collect();
    let leaf = named("ann").signed_by(&key, &Issuer::new(ca("maze"), &key)).expect("signed");
    let sent: Vec<&[u8]> = maze.iter().map(Vec::as_slice).collect();
    let why = verdict(&[stranger.made.der()], leaf.der(), &sent);
    assert_eq!(why, "signature check attempts limit reached");
}

/// Certificates are parsed before their sender is authenticated, so a corrupted certificate must be
/// rejected without a panic.
#[test]
fn damaged_certificates_are_no_danger() {
    let root = Signer::root(ca("root"));
    let mut params =
        CertificateParams::new(vec!["a.b".to_owned(), "10.0.0.1".to_owned()]).expect("names");
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.is_ca = IsCa::ExplicitNoCa;
    let leaf = root.sign(params).made.der().to_vec();
    let mut trusted = Trusted::default();
    trusted.add(root.made.der().clone()).expect("a certificate");
    let mut accepted = Vec::new();
    for at in 0..leaf.len() {
        for change in [1, 0x7f, 0x80, 0xff] {
            let mut damaged = leaf.clone();
            damaged[at] ^= change;
            let Ok(cert) = Certificate::parse(&damaged) else { continue };
            let verdict =
                trusted.verify(&cert, &[], Purpose::Client, UnixTime::now(), algorithms());
            if verdict.is_ok() {
                accepted.push((at, change));
            }
        }
        assert!(Certificate::parse(&leaf[..at]).is_err(), "cut at {at}");
    }
    assert_eq!(accepted, [], "of {leaf:x?}");
}

/// Tests complete handshakes with X.509 version 1 certificates, which rustls' own functions refuse
/// in several places.
#[tokio::test]
async fn both_sides_may_have_certificates_of_version_1() {
    let files = Files::new();
    let root = Signer::root(ca("by hand"));
    files.write("hand-ca.pem", &root.made.pem());
    for name in ["old-server", "old-client"] {
        let signed = root.sign(named(name));
        let old = version1(signed.made.der(), root.issuer.key());
        files.write(&format!("{name}.pem"), &pem::encode(&pem::Pem::new("CERTIFICATE", old)));
        files.write(&format!("{name}-key.pem"), &signed.issuer.key().serialize_pem());
    }
    for version in [Version::Tls12, Version::Tls13] {
        let options = Options {
            cert_file: files.path("old-server.pem"),
            key_file: files.path("old-server-key.pem"),
            trusted_ca_file: files.path("hand-ca.pem"),
            max_version: Some(version),
            ..Options::default()
        };
        let acceptor = Acceptor::new(options.clone(), silent()).expect("good files");
        let client = Options {
            cert_file: files.path("old-client.pem"),
            key_file: files.path("old-client-key.pem"),
            ..options
        };
        // The client skips verification, because the server's version 1 certificate has no SANs to
        // match.
        let (met, _) = members::meet(&acceptor, client, true, "localhost").await;
        assert_eq!(met.expect("let in").common_name.as_deref(), Some("old-client"), "{version:?}");
    }
}
