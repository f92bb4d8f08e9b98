//! Verifies client certificates. A certificate must be signed by a trusted CA, currently valid, not
//! revoked, and have an allowed name.

use cored_config::tls::{CertificateFilter, Tls};
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, SignatureScheme};

use super::algorithms::provider;
use super::certificate::{Certificate, invalid};
use super::chain::{Purpose, Roots};
use super::names::Name;
use super::revocation::Revoked;
use super::{Error, fault, files, hosts};

#[derive(Debug)]
pub(super) struct ClientVerifier {
    roots: Roots,
    algorithms: WebPkiSupportedAlgorithms,
    revoked: Revoked,
    allowed: CertificateFilter,
    admits_only_servers: bool,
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
            admits_only_servers: tls.admits_only_servers,
        }))
    }
}

/// Whether a server could present `leaf`.
fn can_serve(leaf: &Certificate<'_>) -> bool {
    let has_host = leaf.names.iter().any(|name| matches!(name, Name::Dns(_) | Name::Ip(_)));
    has_host && leaf.extended_key_usage.as_ref().is_none_or(|usage| usage.any || usage.server_auth)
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
            if self.admits_only_servers && !can_serve(&leaf) {
                return Err(invalid(
                    "it is a client's, because it names no host or lacks the extended key usage \
                     serverAuth, and its CA signs both clients and members. If it is a member's, \
                     list the members in --peer-cert-allowed-cn",
                ));
            }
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
