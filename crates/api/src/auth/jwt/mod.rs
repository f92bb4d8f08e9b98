//! JSON Web Tokens (RFC 7519) with etcd's claims: user name, auth revision at authentication, and
//! expiry. Verification needs only the public key, so other systems can issue tokens too.
//!
//! A key does not identify a cluster: a member that has lost its data still has it. Each token that
//! cored signs therefore has a further claim, its [`Binding`]. A token without it is valid only if there
//! is an external issuer. With a private key, the operator must declare that, because any etcd that has
//! the key signs such tokens too.
//!
//! This file implements the format. The cryptography comes from a library.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use std::{fs, io};

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{self, EcdsaKeyPair, Ed25519KeyPair, KeyPair as _, RsaKeyPair};
use aws_lc_rs::{error::KeyRejected, hmac};
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
use cored_config::JwtOptions;
use cored_store::auth::Principal;
use rustls_pki_types::PrivateKeyDer;
use rustls_pki_types::pem::{self, PemObject as _};
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use signature::{EcdsaSigningAlgorithm, ParsedPublicKey, RsaEncoding, VerificationAlgorithm};
use x509_parser::certificate::X509Certificate;
use x509_parser::pem::{Pem, parse_x509_pem};
use x509_parser::prelude::FromDer as _;

use crate::status::{Code, Status};

/// Verifies tokens, and issues them if there is a private key.
pub struct Jwt {
    method: String,
    signer: Option<Signer>,
    verifier: Verifier,
    ttl: Duration,
    has_external_issuer: bool,
}

/// The name of the claim with the [`Binding`].
const BINDING_CLAIM: &str = "cored";

/// The history and the credentials for which a token was issued.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Binding {
    pub incarnation: u64,
    /// The [digest](Binding::digest) of the user's password hash. It tells the cluster from an old
    /// copy of itself, in which someone else has set the password.
    pub credential: u64,
}

impl Binding {
    /// It reveals nothing about the password, because the salt stays unknown.
    pub fn digest(password_hash: &[u8]) -> u64 {
        u64::from_be_bytes(*Sha256::digest(password_hash).first_chunk().expect("32 bytes"))
    }

    fn parse(claim: &Value) -> Option<Binding> {
        let (incarnation, credential) = claim.as_str()?.split_once('/')?;
        Some(Binding {
            incarnation: u64::from_str_radix(incarnation, 16).ok()?,
            credential: u64::from_str_radix(credential, 16).ok()?,
        })
    }
}

/// What a token with a valid signature says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claims {
    pub principal: Principal,
    /// `None` if the external issuer has signed it.
    pub binding: Option<Binding>,
    /// Its remaining lifetime.
    pub left: Duration,
}

enum Signer {
    Hmac(hmac::Key),
    Rsa(RsaKeyPair, &'static dyn RsaEncoding),
    Ecdsa(EcdsaKeyPair),
    Ed25519(Ed25519KeyPair),
}

enum Verifier {
    Hmac(hmac::Key),
    Key(ParsedPublicKey),
}

/// Invalid `--auth-token` options. Where etcd has the same check, the message matches etcd's.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("auth: invalid auth signature method")]
    Method,
    /// There is no key, or no private key for HMAC.
    #[error("auth: missing key data")]
    NoKey,
    #[error("auth: public and private keys don't match")]
    Mismatch,
    #[error("open {path}: {source}")]
    File { path: PathBuf, source: io::Error },
    /// The file contains no PEM-encoded key.
    #[error("{path} contains no key: {source}")]
    Pem { path: PathBuf, source: pem::Error },
    #[error("{path}: invalid key for {method}: {source}")]
    Key { path: PathBuf, method: String, source: KeyRejected },
}

/// A family of signature methods, with the crypto library's parameters.
enum Family {
    Hmac(hmac::Algorithm),
    Rsa(&'static dyn RsaEncoding),
    Ecdsa(&'static EcdsaSigningAlgorithm),
    Ed25519,
}

/// Looks up a signature method by its name in RFC 7518.
fn algorithms(method: &str) -> Option<(Family, &'static dyn VerificationAlgorithm)> {
    use Family::{Ecdsa, Ed25519, Hmac, Rsa};
    use signature::*;
    // HMAC has no public key, so its verification algorithm is an unused placeholder.
    Some(match method {
        "HS256" => (Hmac(hmac::HMAC_SHA256), &ED25519),
        "HS384" => (Hmac(hmac::HMAC_SHA384), &ED25519),
        "HS512" => (Hmac(hmac::HMAC_SHA512), &ED25519),
        "RS256" => (Rsa(&RSA_PKCS1_SHA256), &RSA_PKCS1_2048_8192_SHA256),
        "RS384" => (Rsa(&RSA_PKCS1_SHA384), &RSA_PKCS1_2048_8192_SHA384),
        "RS512" => (Rsa(&RSA_PKCS1_SHA512), &RSA_PKCS1_2048_8192_SHA512),
        "PS256" => (Rsa(&RSA_PSS_SHA256), &RSA_PSS_2048_8192_SHA256),
        "PS384" => (Rsa(&RSA_PSS_SHA384), &RSA_PSS_2048_8192_SHA384),
        "PS512" => (Rsa(&RSA_PSS_SHA512), &RSA_PSS_2048_8192_SHA512),
        "ES256" => (Ecdsa(&ECDSA_P256_SHA256_FIXED_SIGNING), &ECDSA_P256_SHA256_FIXED),
        "ES384" => (Ecdsa(&ECDSA_P384_SHA384_FIXED_SIGNING), &ECDSA_P384_SHA384_FIXED),
        "ES512" => (Ecdsa(&ECDSA_P521_SHA512_FIXED_SIGNING), &ECDSA_P521_SHA512_FIXED),
        "EdDSA" => (Ed25519, &ED25519),
        _ => return None,
    })
}

impl Jwt {
    pub fn open(options: &JwtOptions) -> Result<Jwt, Error> {
        let (family, verification) = algorithms(&options.method).ok_or(Error::Method)?;
        let method = options.method.clone();
        let JwtOptions { ttl, has_external_issuer, .. } = *options;
        let read = |path: &PathBuf| {
            fs::read(path).map_err(|source| Error::File { path: path.clone(), source })
        };
        let private =
            options.private_key.as_ref().map(|path| Ok((path, read(path)?))).transpose()?;
        let public = options.public_key.as_ref().map(|path| Ok((path, read(path)?))).transpose()?;
        if let Family::Hmac(algorithm) = family {
            let secret = private.map(|(_, secret)| secret).filter(|secret| !secret.is_empty());
            let key = hmac::Key::new(algorithm, &secret.ok_or(Error::NoKey)?);
            return Ok(Jwt {
                method,
                signer: Some(Signer::Hmac(key.clone())),
                verifier: Verifier::Hmac(key),
                ttl,
                has_external_issuer,
            });
        }
        let no_key = |path: &PathBuf, source| Error::Pem { path: path.clone(), source };
        let rejected = |path: &PathBuf, source| Error::Key {
            path: path.clone(),
            method: method.clone(),
            source,
        };
        let signer = match private {
            Some((path, file)) => {
                let pem = normalized(path, &file)?;
                let key = PrivateKeyDer::from_pem_slice(&pem).map_err(|it| no_key(path, it))?;
                Some(family.signer(&key).map_err(|it| rejected(path, it))?)
            }
            None => None,
        };
        let own = signer.as_ref().and_then(Signer::public_key);
        let given = match public {
            Some((path, file)) => {
                let pem = normalized(path, &file)?;
                let der = public_key(&pem).ok_or_else(|| no_key(path, pem::Error::NoItemsFound))?;
                Some(ParsedPublicKey::new(verification, &der).map_err(|it| rejected(path, it))?)
            }
            None => None,
        };
        let derived = own.map(|own| ParsedPublicKey::new(verification, own));
        let derived = derived.transpose().expect("the public part of a valid key is valid");
        if let (Some(signer), Some(given)) = (&signer, &given) {
            let message = b"any message";
            given
                .verify_sig(message, signer.sign(message).as_ref())
                .map_err(|_| Error::Mismatch)?;
        }
        let key = given.or(derived).ok_or(Error::NoKey)?;
        Ok(Jwt { method, signer, verifier: Verifier::Key(key), ttl, has_external_issuer })
    }

    /// Whether signatures need a key pair. An HMAC costs about as much as reading the token.
    pub fn is_slow(&self) -> bool {
        matches!(self.verifier, Verifier::Key(_))
    }

    /// Issues a token for `user`. Fails if there is no private key.
    pub fn sign(&self, user: &str, auth_revision: u64, binding: Binding) -> Result<String, Status> {
        let verify_only = "auth: token signing attempted with verify-only key";
        let signer = self.signer.as_ref().ok_or(Status::fixed(Code::Unknown, verify_only))?;
        let header = serde_json::json!({ "alg": self.method, "typ": "JWT" });
        let expiry_s = (unix_time() + self.ttl).as_secs();
        let claims = serde_json::json!({
            "username": user,
            "revision": auth_revision,
            "exp": expiry_s,
            BINDING_CLAIM: format!("{:x}/{:x}", binding.incarnation, binding.credential),
        });
        let mut token =
            BASE64.encode(header.to_string()) + "." + &BASE64.encode(claims.to_string());
        let signature = signer.sign(token.as_bytes());
        token.push('.');
        token.push_str(&BASE64.encode(signature));
        Ok(token)
    }

    /// Returns `None` if the token is invalid.
    pub fn verify(&self, token: &str) -> Option<Claims> {
        let (message, signature) = token.rsplit_once('.')?;
        let (header, claims) = message.split_once('.')?;
        let json = |part: &str| serde_json::from_slice::<Value>(&BASE64.decode(part).ok()?).ok();
        // The cheap checks come first.
        if json(header)?.get("alg")? != self.method.as_str() {
            return None;
        }
        let claims = json(claims)?;
        let user = claims.get("username")?.as_str()?;
        // Other issuers may write integers with a decimal point.
        let revision = claims.get("revision")?.as_f64()? as u64;
        let binding = match claims.get(BINDING_CLAIM) {
            Some(claim) => Some(Binding::parse(claim)?),
            None if self.has_external_issuer => None,
            None => return None,
        };
        let now = unix_time();
        let has_started = |name| match claims.get(name) {
            Some(at) => at.as_f64().is_some_and(|at| at <= now.as_secs_f64()),
            None => true,
        };
        let left = match claims.get("exp") {
            Some(end) => Duration::try_from_secs_f64(end.as_f64()?).ok()?.checked_sub(now)?,
            None => Duration::MAX,
        };
        if left.is_zero() || !has_started("nbf") {
            return None;
        }
        let signature = BASE64.decode(signature).ok()?;
        let genuine = match &self.verifier {
            Verifier::Hmac(key) => hmac::verify(key, message.as_bytes(), &signature).is_ok(),
            Verifier::Key(key) => key.verify_sig(message.as_bytes(), &signature).is_ok(),
        };
        if !genuine {
            return None;
        }
        Some(Claims { principal: Principal { user: user.into(), revision }, binding, left })
    }
}

fn normalized(path: &Path, file: &[u8]) -> Result<Vec<u8>, Error> {
    let text = cored_net::tls::pem::normalized(file);
    text.map(String::into_bytes)
        .map_err(|error| Error::File { path: path.to_owned(), source: io::Error::other(error) })
}

/// Extracts the public key from a PEM file. Like etcd, accepts PKIX, PKCS #1 or a certificate.
fn public_key(pem: &[u8]) -> Option<Vec<u8>> {
    let (_, Pem { contents, .. }) = parse_x509_pem(pem).ok()?;
    match X509Certificate::from_der(&contents) {
        Ok((_, certificate)) => Some(certificate.public_key().raw.to_vec()),
        Err(_) => Some(contents.clone()),
    }
}

impl Family {
    fn signer(&self, key: &PrivateKeyDer<'_>) -> Result<Signer, KeyRejected> {
        let der = key.secret_der();
        let is_pkcs8 = matches!(key, PrivateKeyDer::Pkcs8(_));
        match self {
            Family::Hmac(_) => unreachable!("an HMAC key is not in PEM format"),
            Family::Rsa(encoding) => {
                let pair =
                    if is_pkcs8 { RsaKeyPair::from_pkcs8(der) } else { RsaKeyPair::from_der(der) };
                pair.map(|pair| Signer::Rsa(pair, *encoding))
            }
            Family::Ecdsa(algorithm) => {
                let pair = if is_pkcs8 {
                    EcdsaKeyPair::from_pkcs8(algorithm, der)
                } else {
                    EcdsaKeyPair::from_private_key_der(algorithm, der)
                };
                pair.map(Signer::Ecdsa)
            }
            Family::Ed25519 => Ed25519KeyPair::from_pkcs8_maybe_unchecked(der).map(Signer::Ed25519),
        }
    }
}

impl Signer {
    fn sign(&self, message: &[u8]) -> Vec<u8> {
        let random = SystemRandom::new();
        let signed = match self {
            Signer::Hmac(key) => return hmac::sign(key, message).as_ref().to_vec(),
            Signer::Ed25519(pair) => return pair.sign(message).as_ref().to_vec(),
            Signer::Ecdsa(pair) => pair.sign(&random, message).map(|it| it.as_ref().to_vec()),
            Signer::Rsa(pair, encoding) => {
                let mut signature = vec![0; pair.public_modulus_len()];
                pair.sign(*encoding, &random, message, &mut signature).map(|()| signature)
            }
        };
        signed.expect("the key was validated on load")
    }

    fn public_key(&self) -> Option<&[u8]> {
        match self {
            Signer::Hmac(_) => None,
            Signer::Rsa(pair, _) => Some(pair.public_key().as_ref()),
            Signer::Ecdsa(pair) => Some(pair.public_key().as_ref()),
            Signer::Ed25519(pair) => Some(pair.public_key().as_ref()),
        }
    }
}

fn unix_time() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

#[cfg(test)]
mod tests;
