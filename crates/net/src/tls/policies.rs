//! Validates certificate policies (RFC 5280, 6.1). etcd requires no particular policy, so policies
//! matter only if an intermediate CA requires an explicit one. The RFC builds a policy tree with
//! one level per certificate. Only the deepest level affects the result, so this module keeps just
//! that level, as a set.

use std::collections::HashSet;

use x509_parser::asn1_rs::Oid;

use super::certificate::{Certificate, Policies};

/// `anyPolicy`, 2.5.29.32.0.
const ANY: &[u8] = &[0x55, 0x1d, 0x20, 0];

/// Whether the policies of a leaf-to-root chain are valid. The root's are ignored.
pub(super) fn are_valid(chain: &[&Certificate<'_>]) -> bool {
    let [leaf, intermediates @ .., _root] = chain else { return true };
    let mut expected = HashSet::from([ANY]);
    let mut until_explicit = u32::MAX;
    let mut until_no_mapping = u32::MAX;
    let mut until_no_any = u32::MAX;
    for certificate in intermediates.iter().rev() {
        let own = &certificate.policies;
        let is_self_issued = certificate.subject() == certificate.issuer();
        let valid = own.among(&expected, until_no_any > 0 || is_self_issued);
        expected = valid.clone();
        let mappings = own
            .mappings
            .iter()
            .map(|it| (it.issuer_domain_policy.as_bytes(), it.subject_domain_policy.as_bytes()));
        for (from, _) in mappings.clone() {
            expected.remove(from);
        }
        if until_no_mapping > 0 {
            for (from, to) in mappings {
                if from == ANY || to == ANY {
                    return false;
                }
                if valid.contains(from) {
                    expected.insert(to);
                }
            }
        }
        let next = |left: u32, own: Option<u32>| {
            left.saturating_sub(u32::from(!is_self_issued)).min(own.unwrap_or(u32::MAX))
        };
        until_explicit = next(until_explicit, own.require_explicit);
        until_no_mapping = next(until_no_mapping, own.inhibit_mapping);
        until_no_any = next(until_no_any, own.inhibit_any);
    }
    let is_required = until_explicit <= 1 || leaf.policies.require_explicit == Some(0);
    !is_required || !leaf.policies.among(&expected, until_no_any > 0).is_empty()
}

impl Policies<'_> {
    /// The policies that are valid for this certificate, if its issuers allow `expected`.
    fn among<'s>(&'s self, expected: &HashSet<&'s [u8]>, honors_any: bool) -> HashSet<&'s [u8]> {
        let asserted = self.asserted.iter().map(Oid::as_bytes);
        let is_allowed =
            |it: &&[u8]| *it != ANY && (expected.contains(it) || expected.contains(ANY));
        let mut valid: HashSet<_> = asserted.clone().filter(is_allowed).collect();
        if honors_any && asserted.clone().any(|it| it == ANY) {
            valid.extend(expected);
        }
        valid
    }
}
