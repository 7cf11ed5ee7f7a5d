//! Builds and validates the chain from a certificate to a trust anchor, by the rules of Go's
//! `crypto/x509`, which etcd uses. docs/reference/certificates.md explains them to users. Host names and
//! revocation are checked separately, in `verifier`.

use std::collections::HashMap;
use std::time::Duration;

use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::{CertificateError, DistinguishedName};

use crate::anchors::Anchor;
use crate::certificate::{Authority, Certificate, X509Error};
use crate::constraints;
use crate::policies;
use crate::reasons::invalid;
use crate::signature::Algorithms;

/// The maximum number of signature checks per certificate, since the remote side controls the chain.
const SIGNATURES: usize = 100;

/// The extended key usage that the remote side's certificate must allow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Client authentication.
    Client,
    /// Server authentication.
    Server,
}

/// The certificates that are trusted, by subject.
#[derive(Debug, Default)]
pub(crate) struct Trusted(HashMap<Vec<u8>, Vec<CertificateDer<'static>>>);

impl Trusted {
    /// Adds a certificate. Fails if it cannot be parsed.
    pub(crate) fn add(&mut self, der: CertificateDer<'static>) -> Result<(), X509Error> {
        let subject = Certificate::parse(&der)?.subject.to_vec();
        self.0.entry(subject).or_default().push(der);
        Ok(())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the subjects of the trusted certificates, which are sent to clients so that they can
    /// choose a client certificate.
    pub(crate) fn subjects(&self) -> Vec<DistinguishedName> {
        self.0.keys().cloned().map(DistinguishedName::from).collect()
    }

    /// Returns whether a CA is trusted. Only the subject and public key are compared, because the
    /// CA certificate may have been reissued.
    pub(crate) fn has(&self, anchor: &Anchor) -> bool {
        self.of_subject(&anchor.subject).any(|trusted| trusted.public_key == anchor.public_key)
    }

    /// Returns whether a trusted certificate has this subject.
    pub(crate) fn has_subject(&self, subject: &[u8]) -> bool {
        self.0.contains_key(subject)
    }

    /// Returns whether a certificate of `other` is trusted here too, or was issued by a certificate
    /// that is trusted here.
    pub(crate) fn covers_any_of(&self, other: &Trusted, algorithms: Algorithms) -> bool {
        let mut others = other.0.values().flatten().filter_map(|der| Certificate::parse(der).ok());
        others.any(|theirs| {
            self.has(&Anchor::of(&theirs))
                || self.of_subject(theirs.issuer).any(|ours| theirs.is_signed_by(&ours, algorithms))
        })
    }

    fn of_subject<'t>(&'t self, subject: &[u8]) -> impl Iterator<Item = Certificate<'t>> {
        let found = self.0.get(subject).into_iter().flatten();
        found.filter_map(|der| Certificate::parse(der).ok())
    }

    /// Verifies `leaf` and returns its trust anchor: the leaf itself if it is directly trusted, or
    /// else the trusted certificate that a valid chain leads to.
    pub(crate) fn verify(
        &self,
        leaf: &Certificate<'_>,
        intermediates: &[Certificate<'_>],
        purpose: Purpose,
        now: UnixTime,
        algorithms: Algorithms,
    ) -> Result<Anchor, CertificateError> {
        check_itself(leaf, now)?;
        if self.of_subject(leaf.subject).any(|trusted| trusted.der == leaf.der) {
            return check_purpose([leaf], purpose).map(|()| Anchor::of(leaf));
        }
        let search = Search {
            trusted: self,
            intermediates,
            purpose,
            now,
            algorithms,
            signatures: 0,
            why: None,
        };
        search.run(leaf)
    }
}

struct Search<'s> {
    trusted: &'s Trusted,
    intermediates: &'s [Certificate<'s>],
    purpose: Purpose,
    now: UnixTime,
    algorithms: Algorithms,
    signatures: usize,
    /// Why the first candidate issuer was rejected.
    why: Option<CertificateError>,
}

impl<'s> Search<'s> {
    fn run(mut self, leaf: &'s Certificate<'s>) -> Result<Anchor, CertificateError> {
        let anchor = self.go_up(&mut vec![leaf]);
        anchor.ok_or_else(|| self.why.unwrap_or(CertificateError::UnknownIssuer))
    }

    /// Extends the chain depth-first towards a trust anchor. As the issuer of the last certificate,
    /// it tries the trusted certificates first, and then the intermediates that the remote side has
    /// sent.
    fn go_up(&mut self, chain: &mut Vec<&'s Certificate<'s>>) -> Option<Anchor> {
        let issuer = chain.last()?.issuer;
        for parent in self.trusted.of_subject(issuer) {
            match self.check_parent(chain, &parent, false) {
                Ok(()) => match self.check_whole(chain, &parent) {
                    Ok(()) => return Some(Anchor::of(&parent)),
                    Err(why) => self.note(why),
                },
                Err(why) => self.note(why),
            }
        }
        let intermediates = self.intermediates;
        for parent in intermediates.iter().filter(|parent| parent.subject == issuer) {
            if chain.iter().any(|seen| is_same(seen, parent)) {
                continue;
            }
            match self.check_parent(chain, parent, true) {
                Ok(()) => {
                    chain.push(parent);
                    if let Some(anchor) = self.go_up(chain) {
                        return Some(anchor);
                    }
                    chain.pop();
                }
                Err(why) => self.note(why),
            }
        }
        None
    }

    fn note(&mut self, why: CertificateError) {
        self.why.get_or_insert(why);
    }

    /// Checks that `parent` may issue certificates and has signed the last one of the chain.
    fn check_parent(
        &mut self,
        chain: &[&Certificate<'_>],
        parent: &Certificate<'_>,
        is_intermediate: bool,
    ) -> Result<(), CertificateError> {
        let is_authority = match parent.authority {
            Authority::Yes => true,
            Authority::No => false,
            // Before X.509 version 3 there is no CA flag, so only a self-issued root counts as a
            // CA. Any other such certificate can be trusted directly, but cannot sign certificates.
            Authority::Unknown => !is_intermediate && parent.issuer == parent.subject,
        };
        if !is_authority {
            return Err(invalid(match is_intermediate {
                true => "certificate is not authorized to sign other certificates".to_owned(),
                false => format!(
                    "certificate signed by unknown authority ({:?} is trusted for itself alone: it is no CA)",
                    parent.common_name.as_deref().unwrap_or("the issuer")
                ),
            }));
        }
        self.signatures += 1;
        if self.signatures > SIGNATURES {
            return Err(invalid("signature check attempts limit reached".to_owned()));
        }
        let child = chain.last().ok_or(CertificateError::UnknownIssuer)?;
        if !child.is_signed_by(parent, self.algorithms) {
            return Err(CertificateError::BadSignature);
        }
        check_itself(parent, self.now)?;
        let below = chain.len() - 1;
        if parent.path_length.is_some_and(|most| below > most as usize) {
            return Err(invalid("too many intermediates for path length constraint".to_owned()));
        }
        Ok(())
    }

    /// Checks the extended key usages, policies and name constraints of a complete chain.
    fn check_whole(
        &self,
        chain: &[&Certificate<'_>],
        root: &Certificate<'_>,
    ) -> Result<(), CertificateError> {
        check_purpose(chain.iter().copied().chain([root]), self.purpose)?;
        policies::check(chain).map_err(|why| invalid(why.to_string()))?;
        let authorities = chain.iter().copied().skip(1).chain([root]).enumerate();
        for (below, authority) in authorities {
            let Some(limits) = &authority.constraints else { continue };
            if !chain[..=below].iter().all(|cert| constraints::allow(limits, &cert.names)) {
                return Err(invalid(
                    "a root or intermediate certificate is not authorized to sign for this name"
                        .to_owned(),
                ));
            }
        }
        Ok(())
    }
}

/// Whether two certificates are the same CA, so that a chain with both has a cycle.
fn is_same(one: &Certificate<'_>, other: &Certificate<'_>) -> bool {
    one.subject == other.subject && one.public_key == other.public_key && one.names == other.names
}

fn check_itself(cert: &Certificate<'_>, now: UnixTime) -> Result<(), CertificateError> {
    if cert.has_unknown_critical {
        return Err(CertificateError::UnhandledCriticalExtension);
    }
    let seconds = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    let (begin, end) = cert.validity;
    let time = |at: i64| {
        UnixTime::since_unix_epoch(Duration::from_secs(u64::try_from(at).unwrap_or_default()))
    };
    if seconds < begin {
        return Err(CertificateError::NotValidYetContext { time: now, not_before: time(begin) });
    }
    if seconds > end {
        return Err(CertificateError::ExpiredContext { time: now, not_after: time(end) });
    }
    Ok(())
}

fn check_purpose<'c>(
    chain: impl IntoIterator<Item = &'c Certificate<'c>>,
    purpose: Purpose,
) -> Result<(), CertificateError> {
    let fits = chain.into_iter().filter_map(|cert| cert.purposes).all(|allowed| match purpose {
        Purpose::Client => allowed.client,
        Purpose::Server => allowed.server,
    });
    if fits { Ok(()) } else { Err(CertificateError::InvalidPurpose) }
}
