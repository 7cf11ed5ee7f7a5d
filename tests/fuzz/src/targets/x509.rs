//! X.509 path validation, with certificate chains as a TLS peer sends them, and with revocation
//! lists.
//!
//! A mutation breaks a signature, so validation would never reach the rules after the signature
//! check. The target therefore signs half of the inputs after their mutation.

use std::sync::LazyLock;
use std::time::Duration;

use etch_tls::fuzzing::{Role, verify};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CidrSubnet,
    CustomExtension, DnType, ExtendedKeyUsagePurpose, GeneralSubtree, IsCa, Issuer, KeyIdMethod,
    KeyPair, KeyUsagePurpose, NameConstraints, RevokedCertParams, SanType, SigningKey as _,
    date_time_ymd,
};

use crate::{Bits, Target};

/// The input is a byte of flags, followed by pieces: a revocation list, and then the certificates
/// from the root down.
pub const TARGET: Target = Target { name: "x509", run, seeds, memory: 16 << 20 };

/// The flag for validating the chain as that of a server.
const SERVER: u8 = 1;
/// The flag for signing the certificates. Each piece is then an unsigned `TBSCertificate`,
/// beginning with the root.
const SIGN: u8 = 2;

/// The maximum length of a chain, including its root. Such a chain stays below the limit on
/// signature checks.
const DEPTH: usize = 5;
const HOST: &str = "a.example.com";
/// A time in 2027.
const NOW: Duration = Duration::from_secs(1_800_000_000);
/// The DER bytes between the signed part of a certificate and the 64 bytes of its Ed25519
/// signature.
const ED25519: [u8; 10] = [0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 3, 65, 0];

/// One key for each depth in a chain. Ed25519 signatures are deterministic, so a saved input
/// behaves the same in each run.
static KEYS: LazyLock<[KeyPair; DEPTH]> = LazyLock::new(|| {
    let pkcs8 = [0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20];
    std::array::from_fn(|depth| {
        KeyPair::try_from([&pkcs8[..], &[depth as u8; 32]].concat()).expect("any bytes are a key")
    })
});

static CHAINS: LazyLock<Vec<Chain>> =
    LazyLock::new(|| CASES.iter().enumerate().map(Chain::of).collect());

fn run(input: &[u8]) {
    let mut bits = Bits(input);
    let flags = bits.byte();
    let crl = bits.piece();
    let role = if flags & SERVER == 0 { Role::Client(crl) } else { Role::Server(HOST) };
    let pieces = std::iter::from_fn(|| (!bits.is_empty()).then(|| bits.piece())).take(DEPTH);
    if flags & SIGN == 0 {
        check_sent(leaf_first(pieces.map(<[u8]>::to_vec).collect()), role);
    } else {
        let mut signed = pieces.enumerate().map(|(depth, part)| sign(part, depth));
        let Some(root) = signed.next() else { return };
        check_signed(&root, leaf_first(signed.collect()), role);
    }
}

/// Checks a chain that the target has not signed. The chain may be accepted only if it contains all
/// signed bytes of a valid seed chain.
fn check_sent(sent: Vec<Vec<u8>>, role: Role<'_>) {
    if verify(&CHAINS[0].root, &sent, role, NOW).is_err() || sent[0] == CHAINS[0].root {
        return;
    }
    let has = |der: &[u8], issued: &[u8]| {
        let part = signed_part(issued);
        der.windows(part.len()).any(|window| window == part)
    };
    let is_issued = CHAINS.iter().zip(CASES).any(|(Chain { issued, .. }, case)| {
        // An intermediate certificate may also be presented as a leaf, even if the seed's own leaf
        // is invalid.
        let leaves = issued.len() - usize::from(case.error.is_some());
        (0..leaves).any(|at| {
            has(&sent[0], &issued[at])
                && issued[..at].iter().all(|above| sent.iter().any(|der| has(der, above)))
        })
    });
    assert!(is_issued, "a chain that was changed or is invalid is accepted");
}

/// Checks a chain that the target has signed. The order of the intermediates must not matter, and a
/// wrong signature of the leaf must be refused.
fn check_signed(root: &[u8], mut sent: Vec<Vec<u8>>, role: Role<'_>) {
    if sent.is_empty() {
        return;
    }
    let is_accepted = verify(root, &sent, role, NOW).is_ok();
    sent[1..].reverse();
    assert_eq!(verify(root, &sent, role, NOW).is_ok(), is_accepted, "the order matters");
    if is_accepted {
        *sent[0].last_mut().expect("it has a signature") ^= 1;
        assert!(verify(root, &sent, role, NOW).is_err(), "a wrong signature is accepted");
    }
}

fn leaf_first(mut chain: Vec<Vec<u8>>) -> Vec<Vec<u8>> {
    chain.reverse();
    chain
}

/// Builds a certificate from the `TBSCertificate` `part`, and signs it with the key of its issuer.
fn sign(part: &[u8], depth: usize) -> Vec<u8> {
    let signature = KEYS[depth.saturating_sub(1)].sign(part).expect("any bytes can be signed");
    let content = [part, &ED25519, &signature].concat();
    let length = content.len().to_be_bytes();
    let length = &length[content.len().leading_zeros() as usize / 8..];
    [&[0x30, 0x80 | length.len() as u8], length, &content].concat()
}

/// Returns the `TBSCertificate` of a certificate that [`sign`] has built.
fn signed_part(der: &[u8]) -> &[u8] {
    &der[2 + usize::from(der[1] & 0x7f)..der.len() - ED25519.len() - 64]
}

/// The recipe for a seed: a change to a valid chain of two intermediates and a leaf, and a
/// substring of the expected error.
struct Case {
    change: fn(&mut Vec<CertificateParams>),
    error: Option<&'static str>,
}

const fn valid(change: fn(&mut Vec<CertificateParams>)) -> Case {
    Case { change, error: None }
}

const fn invalid(error: &'static str, change: fn(&mut Vec<CertificateParams>)) -> Case {
    Case { change, error: Some(error) }
}

const CASES: &[Case] = &[
    valid(|_| {}),
    valid(|chain| drop(chain.drain(..2))),
    valid(|chain| chain[0].is_ca = IsCa::Ca(BasicConstraints::Constrained(1))),
    valid(|chain| constrain(&mut chain[0], "example.com", "b.example.com")),
    valid(|chain| chain[1].extended_key_usages = vec![ExtendedKeyUsagePurpose::Any]),
    invalid("path length", |chain| chain[0].is_ca = IsCa::Ca(BasicConstraints::Constrained(0))),
    invalid("for this name", |chain| constrain(&mut chain[0], "example.org", "b.example.com")),
    invalid("for this name", |chain| constrain(&mut chain[1], "example.com", "x.c.example.com")),
    invalid("to sign other", |chain| chain[1].is_ca = IsCa::ExplicitNoCa),
    invalid("to sign other", |chain| chain[1].key_usages = vec![KeyUsagePurpose::CrlSign]),
    invalid("expired", |chain| chain[0].not_after = date_time_ymd(2020, 1, 1)),
    invalid("not yet valid", |chain| chain[2].not_before = date_time_ymd(2040, 1, 1)),
    invalid("key usage", |chain| {
        chain[1].extended_key_usages = vec![ExtendedKeyUsagePurpose::CodeSigning];
    }),
    invalid("critical extension", |chain| {
        let mut unknown = CustomExtension::from_oid_content(&[1, 2, 3, 4], vec![5, 0]);
        unknown.set_criticality(true);
        chain[1].custom_extensions.push(unknown);
    }),
];

fn constrain(authority: &mut CertificateParams, permitted: &str, excluded: &str) {
    authority.name_constraints = Some(NameConstraints {
        permitted_subtrees: vec![
            GeneralSubtree::DnsName(permitted.into()),
            GeneralSubtree::Rfc822Name(permitted.into()),
            GeneralSubtree::IpAddress(CidrSubnet::from_v4_prefix([10, 0, 0, 0], 8)),
        ],
        excluded_subtrees: vec![GeneralSubtree::DnsName(excluded.into())],
    });
}

fn authority() -> CertificateParams {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

fn leaf() -> CertificateParams {
    let names = [HOST, "*.c.example.com", "10.0.0.1"].map(String::from);
    let mut params = CertificateParams::new(names).expect("names");
    params.subject_alt_names.extend([
        SanType::Rfc822Name("ann@example.com".try_into().expect("ASCII")),
        SanType::URI("spiffe://example.com/ann".try_into().expect("ASCII")),
    ]);
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ClientAuth, ExtendedKeyUsagePurpose::ServerAuth];
    params
}

/// The certificates of a case. All cases have the same root.
struct Chain {
    root: Vec<u8>,
    /// The certificates below the root, with the leaf last. The serial number of each certificate
    /// is its depth.
    issued: Vec<Vec<u8>>,
}

impl Chain {
    fn of((number, case): (usize, &Case)) -> Chain {
        let mut all = vec![authority(), authority(), leaf()];
        (case.change)(&mut all);
        let mut parent = authority();
        let root = parent.self_signed(&KEYS[0]).expect("signed").der().to_vec();
        let mut issued = Vec::new();
        for (depth, mut params) in (1..).zip(all) {
            // Give each case unique names, so that a certificate of another case cannot make this
            // chain valid.
            params.distinguished_name.push(DnType::CommonName, format!("{number}.{depth}"));
            params.serial_number = Some((depth as u64).into());
            let issuer = Issuer::new(parent, &KEYS[depth - 1]);
            issued.push(params.signed_by(&KEYS[depth], &issuer).expect("signed").der().to_vec());
            parent = params;
        }
        Chain { root, issued }
    }
}

/// Returns a revocation list that revokes the certificate with this serial number.
fn revoking(serial: u64) -> Vec<u8> {
    let revoked = RevokedCertParams {
        serial_number: serial.into(),
        revocation_time: date_time_ymd(2020, 1, 1),
        reason_code: Some(rcgen::RevocationReason::KeyCompromise),
        invalidity_date: None,
    };
    let list = CertificateRevocationListParams {
        this_update: date_time_ymd(2020, 1, 1),
        next_update: date_time_ymd(2040, 1, 1),
        crl_number: 1.into(),
        issuing_distribution_point: None,
        revoked_certs: vec![revoked],
        key_identifier_method: KeyIdMethod::Sha256,
    };
    list.signed_by(&Issuer::new(authority(), &KEYS[0])).expect("signed").der().to_vec()
}

fn seeds() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    // Use no revocation list, a list that revokes the first intermediate, and a list that revokes
    // nothing in the chain.
    let roles = [(SERVER, vec![]), (0, vec![]), (0, revoking(1)), (0, revoking(9))];
    for Chain { root, issued } in CHAINS.iter() {
        for (flags, crl) in &roles {
            let mut sent = vec![*flags];
            let mut unsigned = vec![flags | SIGN];
            Bits::put(&mut sent, crl);
            Bits::put(&mut unsigned, crl);
            Bits::put(&mut unsigned, signed_part(root));
            for der in issued {
                Bits::put(&mut sent, der);
                Bits::put(&mut unsigned, signed_part(der));
            }
            seeds.extend([sent, unsigned]);
        }
    }
    seeds
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_seed_reaches_its_rule() {
        for (Chain { root, issued }, case) in CHAINS.iter().zip(CASES) {
            for (depth, der) in [root].into_iter().chain(issued).enumerate() {
                assert_eq!(&sign(signed_part(der), depth), der);
            }
            let check = |role| {
                verify(root, &leaf_first(issued.clone()), role, NOW).map_err(|e| e.to_string())
            };
            let with_first = revoking(1);
            let with_none = revoking(9);
            for role in [Role::Server(HOST), Role::Client(&[]), Role::Client(&with_none)] {
                match (check(role), case.error) {
                    (Err(why), Some(part)) => assert!(why.contains(part), "{why}: not {part}"),
                    (verdict, part) => assert_eq!(verdict.err().as_deref(), part),
                }
            }
            let why = check(Role::Client(&with_first)).expect_err("revoked or invalid");
            assert!(why.contains(case.error.unwrap_or("serial 01 revoked")), "{why}");
        }
    }
}
