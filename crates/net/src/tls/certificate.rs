//! Parses a certificate, modeled on Go's `crypto/x509`, and checks signatures with its key. Chains are
//! validated in [`chain`](super::chain).

use std::collections::HashSet;
use std::sync::Arc;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer};
use rustls::{CertificateError, DigitallySignedStruct, OtherError};
use webpki::RawPublicKeyEntity;
use x509_parser::asn1_rs::Oid;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::{
    BasicConstraints, ExtendedKeyUsage, ParsedExtension, PolicyMapping, X509Extension,
};
use x509_parser::oid_registry::{OID_PKIX_AUTHORITY_INFO_ACCESS, OID_SIG_ED25519};
use x509_parser::prelude::FromDer as _;
use x509_parser::public_key::PublicKey;
use x509_parser::x509::X509Version;

use super::der;
use super::names::{Constraints, Name};

/// The RSA key sizes that AWS-LC can verify with. Go also accepts 1,024 bits.
const RSA_BITS: std::ops::RangeInclusive<usize> = 2048..=8192;

/// A certificate of any version, with the extensions that affect its validity.
#[derive(Debug)]
pub(super) struct Certificate<'a> {
    pub(super) x509: X509Certificate<'a>,
    /// The subject alternative names of the kinds that Go knows.
    pub(super) names: Vec<Name<'a>>,
    pub(super) basic_constraints: Option<BasicConstraints>,
    /// False if it has a key usage without `keyCertSign`.
    pub(super) may_sign_certificates: bool,
    pub(super) extended_key_usage: Option<ExtendedKeyUsage<'a>>,
    pub(super) name_constraints: Option<Constraints<'a>>,
    pub(super) policies: Policies<'a>,
    pub(super) has_unhandled_critical_extension: bool,
}

/// A certificate's policy extensions. Each `u32` is the number of further certificates that may
/// follow in the chain before that constraint takes effect.
#[derive(Debug, Default)]
pub(super) struct Policies<'a> {
    pub(super) asserted: Vec<Oid<'a>>,
    pub(super) mappings: Vec<PolicyMapping<'a>>,
    pub(super) require_explicit: Option<u32>,
    pub(super) inhibit_mapping: Option<u32>,
    pub(super) inhibit_any: Option<u32>,
}

/// Builds an error that rustls has no variant for. `why` appears in the log.
pub(super) fn invalid(why: impl Into<String>) -> CertificateError {
    let why: Box<dyn std::error::Error + Send + Sync> = why.into().into();
    CertificateError::Other(OtherError(Arc::from(why)))
}

impl<'a> Certificate<'a> {
    /// Parses exactly one certificate in DER.
    pub(super) fn parse(bytes: &'a [u8]) -> Result<Certificate<'a>, CertificateError> {
        let Ok(([], x509)) = X509Certificate::from_der(bytes) else {
            return Err(CertificateError::BadEncoding);
        };
        let has_names = [x509.subject(), x509.issuer()].iter().all(|it| der::is_name(it.as_raw()));
        if !has_names || !der::is_strict(bytes) {
            return Err(CertificateError::BadEncoding);
        }
        if x509.version().0 > X509Version::V3.0 || x509.signature != x509.signature_algorithm {
            return Err(CertificateError::BadEncoding);
        }
        if x509.raw_serial().first().is_none_or(|first| first & 0x80 != 0) {
            return Err(invalid("negative serial number"));
        }
        let has_extensions = x509.version() == X509Version::V3;
        let extensions = if has_extensions { x509.extensions().to_vec() } else { Vec::new() };
        let mut certificate = Certificate {
            x509,
            names: Vec::new(),
            basic_constraints: None,
            may_sign_certificates: true,
            extended_key_usage: None,
            name_constraints: None,
            policies: Policies::default(),
            has_unhandled_critical_extension: false,
        };
        let mut seen = HashSet::new();
        for extension in &extensions {
            let malformed =
                || invalid(format!("malformed or duplicate extension {}", extension.oid));
            if !seen.insert(extension.oid.as_bytes()) {
                return Err(malformed());
            }
            let is_handled = certificate.read(extension).ok_or_else(malformed)?;
            certificate.has_unhandled_critical_extension |= extension.critical && !is_handled;
        }
        Ok(certificate)
    }

    /// Parses the certificates that a peer sends after its own.
    pub(super) fn parse_all(
        all: &'a [CertificateDer<'_>],
    ) -> Result<Vec<Certificate<'a>>, CertificateError> {
        all.iter().map(|der| Certificate::parse(der)).collect()
    }

    /// Records an extension. Returns whether Go handles it, or `None` if it is malformed.
    fn read(&mut self, extension: &X509Extension<'a>) -> Option<bool> {
        der::check_extension(extension.oid.as_bytes(), extension.value)?;
        // These two are read from their bytes, so that no name in them is skipped.
        match extension.oid.as_bytes() {
            [0x55, 0x1d, 17] => {
                for element in der::sequence(extension.value)? {
                    self.names.extend(Name::of(element)?);
                }
                let is_valid = self.names.iter().all(Name::is_well_formed);
                if !is_valid {
                    return None;
                }
                return Some(!self.names.is_empty());
            }
            [0x55, 0x1d, 30] => {
                let constraints = Constraints::of(extension.value)?;
                return Some(self.name_constraints.insert(constraints).is_complete);
            }
            _ => {}
        }
        match extension.parsed_extension() {
            ParsedExtension::BasicConstraints(it) => self.basic_constraints = Some(it.clone()),
            ParsedExtension::KeyUsage(it) => {
                self.may_sign_certificates = it.flags == 0 || it.key_cert_sign();
            }
            // An empty list restricts nothing.
            ParsedExtension::ExtendedKeyUsage(_) if extension.value == [0x30, 0] => {}
            ParsedExtension::ExtendedKeyUsage(it) => self.extended_key_usage = Some(it.clone()),
            ParsedExtension::CertificatePolicies(it) => {
                self.policies.asserted = it.iter().map(|it| it.policy_id.clone()).collect();
                let distinct: HashSet<_> = it.iter().map(|it| it.policy_id.as_bytes()).collect();
                if distinct.len() != der::sequence(extension.value)?.len() {
                    return None;
                }
                return Some(true);
            }
            ParsedExtension::PolicyMappings(it) => self.policies.mappings.clone_from(&it.mappings),
            ParsedExtension::PolicyConstraints(it) => {
                self.policies.require_explicit = it.require_explicit_policy;
                self.policies.inhibit_mapping = it.inhibit_policy_mapping;
            }
            ParsedExtension::InhibitAnyPolicy(it) => {
                self.policies.inhibit_any = Some(it.skip_certs)
            }
            _ => {
                return match extension.oid.as_bytes() {
                    // The OID is one of those handled above (2.5.29.x), so parsing failed.
                    [0x55, 0x1d, 15 | 19 | 32 | 33 | 36 | 37 | 54] => None,
                    // CRL distribution points.
                    [0x55, 0x1d, 31] => Some(true),
                    // RFC 5280 forbids critical key identifiers and authority information.
                    [0x55, 0x1d, 14 | 35] if extension.critical => None,
                    _ if extension.critical && extension.oid == OID_PKIX_AUTHORITY_INFO_ACCESS => {
                        None
                    }
                    _ => Some(false),
                };
            }
        }
        Some(true)
    }

    /// The subject in DER.
    pub(super) fn subject(&self) -> &[u8] {
        self.x509.subject().as_raw()
    }

    /// The issuer in DER.
    pub(super) fn issuer(&self) -> &[u8] {
        self.x509.issuer().as_raw()
    }

    /// The common name, or the last one if there are several, as in Go.
    pub(super) fn common_name(&self) -> Option<String> {
        let name = self.x509.subject().iter_common_name().last()?;
        let tag = u8::try_from(name.attr_value().tag().0).ok()?;
        der::text((tag, name.as_slice())).filter(|name| !name.is_empty())
    }

    /// The public key. Fails if it is too weak or unsupported.
    pub(super) fn key(&self) -> Result<SubjectPublicKeyInfoDer<'a>, CertificateError> {
        let key = &self.x509.tbs_certificate.subject_pki;
        let found = match key.parsed() {
            Ok(PublicKey::RSA(rsa)) => {
                let zeros = rsa.modulus.iter().take_while(|byte| **byte == 0).count();
                let high = rsa.modulus.get(zeros).map_or(0, |byte| byte.leading_zeros() as usize);
                let bits = 8 * (rsa.modulus.len() - zeros) - high;
                (!RSA_BITS.contains(&bits)).then(|| format!("an RSA key of {bits} bits"))
            }
            Ok(PublicKey::EC(point)) => {
                let bits = point.key_size();
                (bits < 256).then(|| format!("an ECDSA key of {bits} bits"))
            }
            _ if key.algorithm.algorithm == OID_SIG_ED25519 => None,
            _ => Some(format!("a key of type {}", key.algorithm.algorithm)),
        };
        match found {
            None => Ok(key.raw.into()),
            Some(found) => Err(invalid(format!(
                "weak or unsupported key: the certificate of {} has {found}; \
                 use RSA with 2048 to 8192 bits, P-256, P-384, P-521 or Ed25519",
                self.label()
            ))),
        }
    }

    /// The subject for error messages, truncated because the peer controls it.
    pub(super) fn label(&self) -> String {
        self.x509.subject().to_string().chars().take(200).collect()
    }

    /// Checks that this certificate's key signed `child`.
    pub(super) fn verify_signature_of(
        &self,
        child: &Certificate<'_>,
        algorithms: &WebPkiSupportedAlgorithms,
    ) -> Result<(), CertificateError> {
        let named = &child.x509.signature_algorithm.algorithm;
        // As in Go, compare only the OID, since some tools add a NULL parameter.
        let is_named = |algorithm: &&dyn SignatureVerificationAlgorithm| {
            Oid::from_der(&algorithm.signature_alg_id()).is_ok_and(|(_, oid)| oid == *named)
        };
        let algorithms: Vec<_> = algorithms.all.iter().copied().filter(is_named).collect();
        if algorithms.is_empty() {
            return Err(invalid(format!(
                "the certificate of {} has an insecure or unknown signature algorithm ({named}); use SHA-256",
                child.label()
            )));
        }
        self.verify(
            &algorithms,
            child.x509.tbs_certificate.as_ref(),
            &child.x509.signature_value.data,
        )
    }

    pub(super) fn verify_tls12(
        &self,
        message: &[u8],
        signed: &DigitallySignedStruct,
        algorithms: &WebPkiSupportedAlgorithms,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let scheme = algorithms.mapping.iter().find(|(scheme, _)| *scheme == signed.scheme);
        self.verify(scheme.map_or(&[], |(_, algorithms)| algorithms), message, signed.signature())?;
        Ok(HandshakeSignatureValid::assertion())
    }

    pub(super) fn verify_tls13(
        &self,
        message: &[u8],
        signed: &DigitallySignedStruct,
        algorithms: &WebPkiSupportedAlgorithms,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature_with_raw_key(message, &self.key()?, signed, algorithms)
    }

    fn verify(
        &self,
        algorithms: &[&dyn SignatureVerificationAlgorithm],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), CertificateError> {
        let key = self.key()?;
        let key = RawPublicKeyEntity::try_from(&key).map_err(|_| CertificateError::BadEncoding)?;
        if algorithms.iter().any(|it| key.verify_signature(*it, message, signature).is_ok()) {
            Ok(())
        } else {
            Err(CertificateError::BadSignature)
        }
    }
}
