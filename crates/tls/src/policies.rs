//! Certificate policies, checked as in section 6.1 of RFC 5280 and in Go's `crypto/x509`.
//!
//! Any policy is acceptable, so only the last level of the RFC's policy tree matters: a chain that
//! requires an explicit policy is valid if that level is not empty.

use std::collections::BTreeSet;

use crate::anchors::Anchor;
use crate::certificate::Certificate;

/// The DER content of the identifier `anyPolicy`, 2.5.29.32.0.
const ANY_POLICY: &[u8] = &[0x55, 0x1d, 0x20, 0];

/// The policy extensions of one certificate. Policies are the DER contents of their identifiers.
#[derive(Debug, Default)]
pub(crate) struct Policies {
    /// The policies in `certificatePolicies`.
    pub asserted: Vec<Vec<u8>>,
    /// The pairs in `policyMappings`: a policy of the issuer, and its equivalent below this CA.
    pub mappings: Vec<(Vec<u8>, Vec<u8>)>,
    /// `requireExplicitPolicy`: how many further certificates may follow without a valid policy.
    pub require_explicit: Option<u32>,
    /// `inhibitPolicyMapping`: how many further certificates may map policies.
    pub inhibit_mapping: Option<u32>,
    /// `inhibitAnyPolicy`: in how many further certificates `anyPolicy` counts.
    pub inhibit_any: Option<u32>,
}

/// Why the policies of a chain are invalid. Each variant has the subject of a certificate.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PolicyError {
    #[error(
        "invalid policies: the extension policyConstraints of {0:?} sets requireExplicitPolicy, and no policy is valid for the whole chain"
    )]
    NoValidPolicy(String),
    #[error("invalid policies: the extension policyMappings of {0:?} maps anyPolicy")]
    MapsAnyPolicy(String),
}

/// The certificate whose constraint applies first, and how many certificates may follow until then.
#[derive(Default)]
struct Countdown<'c>(Option<(u32, &'c Certificate<'c>)>);

impl<'c> Countdown<'c> {
    fn step(&mut self) {
        if let Some((left, _)) = &mut self.0 {
            *left = left.saturating_sub(1);
        }
    }

    fn limit(&mut self, most: Option<u32>, by: &'c Certificate<'c>) {
        if let Some(most) = most.filter(|most| self.0.is_none_or(|(left, _)| *most < left)) {
            self.0 = Some((most, by));
        }
    }

    /// Returns the certificate with the constraint, if the constraint applies now.
    fn imposed_by(&self) -> Option<&'c Certificate<'c>> {
        self.0.filter(|(left, _)| *left == 0).map(|(_, by)| by)
    }
}

/// Checks a chain that begins with the leaf. The chain excludes the trusted certificate, whose policy
/// extensions have no effect.
pub(crate) fn check<'c>(chain: &[&'c Certificate<'c>]) -> Result<(), PolicyError> {
    let Some((&leaf, authorities)) = chain.split_first() else { return Ok(()) };
    let [mut explicit, mut no_mapping, mut no_any] = <[Countdown<'c>; 3]>::default();
    let mut valid = BTreeSet::from([ANY_POLICY]);
    let mut all_have_policies = true;
    for &ca in authorities.iter().rev() {
        let Policies { asserted, mappings, .. } = &ca.policies;
        let is_self_issued = ca.issuer == ca.subject;
        all_have_policies &= !asserted.is_empty();
        valid = narrow(&valid, asserted, is_self_issued || no_any.imposed_by().is_none());
        let may_map = no_mapping.imposed_by().is_none();
        let maps_any = mappings.iter().any(|(from, to)| from == ANY_POLICY || to == ANY_POLICY);
        // Go reads the mappings only under these conditions.
        if maps_any && may_map && all_have_policies {
            return Err(PolicyError::MapsAnyPolicy(Anchor::of(ca).name()));
        }
        let mapped = mappings.iter().filter(|(from, _)| may_map && covers(&valid, from));
        let mapped: Vec<&[u8]> = mapped.map(|(_, to)| to.as_slice()).collect();
        for (from, _) in mappings {
            valid.remove(from.as_slice());
        }
        valid.extend(mapped);
        if !is_self_issued {
            [&mut explicit, &mut no_mapping, &mut no_any].into_iter().for_each(Countdown::step);
        }
        explicit.limit(ca.policies.require_explicit, ca);
        no_mapping.limit(ca.policies.inhibit_mapping, ca);
        no_any.limit(ca.policies.inhibit_any, ca);
    }
    valid = narrow(&valid, &leaf.policies.asserted, no_any.imposed_by().is_none());
    explicit.step();
    explicit.limit(leaf.policies.require_explicit, leaf);
    match explicit.imposed_by() {
        Some(by) if valid.is_empty() => Err(PolicyError::NoValidPolicy(Anchor::of(by).name())),
        _ => Ok(()),
    }
}

fn covers(valid: &BTreeSet<&[u8]>, policy: &[u8]) -> bool {
    valid.contains(policy) || valid.contains(ANY_POLICY)
}

/// Returns the policies that stay valid after a certificate that asserts these policies.
fn narrow<'c>(
    valid: &BTreeSet<&'c [u8]>,
    asserted: &'c [Vec<u8>],
    any_counts: bool,
) -> BTreeSet<&'c [u8]> {
    let mut narrowed = BTreeSet::new();
    for policy in asserted.iter().map(Vec::as_slice) {
        if policy != ANY_POLICY && covers(valid, policy) {
            narrowed.insert(policy);
        }
    }
    if any_counts && asserted.iter().any(|policy| policy == ANY_POLICY) {
        narrowed.extend(valid);
    }
    narrowed
}
