//! Verifies client certificates. A certificate must be signed by a trusted CA, currently valid, not
//! revoked, and have an allowed name.

use cored_config::tls::{CertificateFilter, Tls};
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, SignatureScheme};

use super::algorithms::provider;
use super::certificate::Certificate;
use super::chain::{Purpose, Roots};
use super::files::Revoked;
use super::{Error, fault, files, hosts};

#[derive(Debug)]
pub(super) struct ClientVerifier {
    roots: Roots,
    algorithms: WebPkiSupportedAlgorithms,
    revoked: Revoked,
    allowed: CertificateFilter,
}

impl ClientVerifier {
    /// Returns `None` if client certificates are not required.
    pub(super) fn load(tls: &Tls) -> Result<Option<ClientVerifier>, Error> {
        if !tls.requires_certificate() {
            return Ok(None);
        }
        Ok(Some(ClientVerifier {
            roots: files::authorities(tls.trusted_ca_file.as_deref())?,
            algorithms: provider(tls).signature_verification_algorithms,
            revoked: Revoked::load(tls)?,
            allowed: tls.allowed.clone(),
        }))
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.roots.subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let leaf = Certificate::parse(end_entity)?;
        let others = Certificate::parse_all(intermediates)?;
        let verify = || {
            self.roots.verify(&leaf, &others, Purpose::Client, now, &self.algorithms)?;
            self.revoked.check(&leaf, &others)?;
            hosts::check_allowed(&leaf, &self.allowed)
        };
        verify()
            .inspect_err(|error| fault::record(error, &leaf, Purpose::Client, &self.allowed))?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Certificate::parse(certificate)?.verify_tls12(message, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Certificate::parse(certificate)?.verify_tls13(message, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
