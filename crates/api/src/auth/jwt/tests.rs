use std::path::Path;
use std::sync::Arc;

use aws_lc_rs::encoding::AsDer;
use aws_lc_rs::rsa::KeySize;
use base64::prelude::BASE64_STANDARD;

use super::*;
use crate::auth::sessions::Sessions;
use crate::auth::tokens::Issuer;
use crate::tests::double::{World, settings};
use crate::{Caller, Settings};

/// Writes a private key for the given method to `directory`, and its public key if it has one.
fn write_keys(directory: &Path, name: &str) -> (PathBuf, Option<PathBuf>) {
    let (family, _) = algorithms(name).expect("a method");
    let (private, public) = (directory.join("private"), directory.join("public"));
    let pem = |kind: &str, der: &[u8]| {
        let text = BASE64_STANDARD.encode(der);
        format!("-----BEGIN {kind}-----\n{text}\n-----END {kind}-----\n")
    };
    let spki = |der: Result<aws_lc_rs::encoding::PublicKeyX509Der<'_>, _>| {
        let der = der.map_err(|_: aws_lc_rs::error::Unspecified| ()).expect("encoded");
        pem("PUBLIC KEY", der.as_ref())
    };
    let random = SystemRandom::new();
    let (secret, public_pem) = match family {
        Family::Hmac(_) => {
            fs::write(&private, "a secret of many letters").expect("written");
            return (private, None);
        }
        Family::Rsa(_) => {
            let pair = RsaKeyPair::generate(KeySize::Rsa2048).expect("a key");
            let der = AsDer::<aws_lc_rs::encoding::Pkcs8V1Der<'_>>::as_der(&pair).expect("encoded");
            (pem("PRIVATE KEY", der.as_ref()), spki(pair.public_key().as_der()))
        }
        Family::Ecdsa(algorithm) => {
            let der = EcdsaKeyPair::generate_pkcs8(algorithm, &random).expect("a key");
            let pair = EcdsaKeyPair::from_pkcs8(algorithm, der.as_ref()).expect("a key");
            (pem("PRIVATE KEY", der.as_ref()), spki(pair.public_key().as_der()))
        }
        Family::Ed25519 => {
            let der = Ed25519KeyPair::generate_pkcs8(&random).expect("a key");
            let pair = Ed25519KeyPair::from_pkcs8(der.as_ref()).expect("a key");
            (pem("PRIVATE KEY", der.as_ref()), spki(pair.public_key().as_der()))
        }
    };
    fs::write(&private, secret).expect("written");
    fs::write(&public, public_pem).expect("written");
    (private, Some(public))
}

fn options(method: &str, private: Option<&Path>, public: Option<&Path>) -> JwtOptions {
    JwtOptions {
        has_external_issuer: true,
        method: method.to_owned(),
        private_key: private.map(Path::to_owned),
        public_key: public.map(Path::to_owned),
        ttl: Duration::from_secs(60),
    }
}

fn error(options: &JwtOptions) -> String {
    Jwt::open(options).err().expect("rejected").to_string()
}

#[test]
fn every_method_signs_what_its_public_key_verifies() {
    let directory = tempfile::tempdir().expect("a directory");
    for name in [
        "HS256", "HS384", "HS512", "RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256",
        "ES384", "ES512", "EdDSA",
    ] {
        let (private, public) = write_keys(directory.path(), name);
        let both = options(name, Some(&private), public.as_deref());
        let jwt = Jwt::open(&both).unwrap_or_else(|error| panic!("{name}: {error}"));
        let token = jwt.sign("ann", 7, Binding::default()).expect("signed");
        let Claims { principal, left, .. } = jwt.verify(&token).expect(name);
        assert_eq!(principal, Principal { user: "ann".into(), revision: 7 });
        assert!((50..=60).contains(&left.as_secs()), "{left:?}");
        let private_only = Jwt::open(&options(name, Some(&private), None)).expect(name);
        assert!(private_only.verify(&token).is_some(), "{name}");
        let Some(public) = public else { continue };
        let public_only = Jwt::open(&options(name, None, Some(&public))).expect(name);
        assert!(public_only.verify(&token).is_some(), "{name}");
        assert!(public_only.sign("ann", 7, Binding::default()).is_err(), "{name}");
    }
}

#[test]
fn a_key_pair_is_used_only_off_the_core() {
    let directory = tempfile::tempdir().expect("a directory");
    let (private, _) = write_keys(directory.path(), "ES256");
    let jwt = Jwt::open(&options("ES256", Some(&private), None)).expect("a key");
    let token = Some(format!("{}A", jwt.sign("root", 1, Binding::default()).expect("signed")));
    let settings = Settings {
        issuer: Arc::new(Issuer::Jwt(jwt.into(), Sessions::new(Duration::ZERO, 1))),
        ..settings()
    };
    let signatures = Arc::clone(&settings.signatures);
    let mut world = World::with(settings);
    let mut auth = cored_store::auth::Store::default();
    auth.apply(&cored_store::redo::Auth {
        enabled: true,
        revision: 1,
        users: vec![],
        roles: vec![],
    });
    world.model.auth = Arc::new(auth);
    world.queue.publish(|view| view.auth = Some(world.model.auth.clone()));
    let caller = Caller { token, ..Caller::default() };
    let call = world.start_as(caller, "etcdserverpb.Auth/UserList", Vec::new().into());
    assert_eq!(world.outcome(&call), None, "no thread checks signatures yet");
    std::thread::spawn(move || signatures.work());
    while world.outcome(&call).is_none() {
        std::thread::yield_now();
        world.run();
    }
    assert_eq!(world.outcome(&call), Some(Err(Status::INVALID_AUTH_TOKEN)));
}

#[test]
fn a_public_key_may_be_in_a_certificate() {
    let directory = tempfile::tempdir().expect("a directory");
    let public = directory.path().join("other");
    for name in ["RS256", "PS384", "ES256", "ES384"] {
        let (private, _) = write_keys(directory.path(), name);
        let pem = fs::read_to_string(&private).expect("written");
        let key = rcgen::KeyPair::from_pem(&pem).expect("a key");
        let parameters = rcgen::CertificateParams::new(["x".to_owned()]).expect("a name");
        let certificate = parameters.self_signed(&key).expect("signed").pem();
        fs::write(&public, format!("A text.\n{certificate}")).expect("written");
        let both = options(name, Some(&private), Some(&public));
        Jwt::open(&both).unwrap_or_else(|error| panic!("{name}: {error}"));
    }
    let (private, _) = write_keys(directory.path(), "RS256");
    let pair = PrivateKeyDer::from_pem_file(&private).expect("a key");
    let pair = RsaKeyPair::from_pkcs8(pair.secret_der()).expect("a key");
    let text = BASE64_STANDARD.encode(pair.public_key());
    let pem = format!("-----BEGIN RSA PUBLIC KEY-----\n{text}\n-----END RSA PUBLIC KEY-----\n");
    fs::write(&public, pem).expect("written");
    Jwt::open(&options("RS256", Some(&private), Some(&public))).expect("PKCS #1");
}

#[test]
fn a_token_without_a_binding_needs_a_declared_external_issuer() {
    let directory = tempfile::tempdir().expect("a directory");
    let (private, _) = write_keys(directory.path(), "HS256");
    for has_external_issuer in [false, true] {
        let options = JwtOptions { has_external_issuer, ..options("HS256", Some(&private), None) };
        let jwt = Jwt::open(&options).expect("a key");
        let parts = [r#"{"alg":"HS256"}"#, r#"{"username":"root","revision":1}"#];
        let message = parts.map(|part| BASE64.encode(part)).join(".");
        let signature = jwt.signer.as_ref().expect("a secret").sign(message.as_bytes());
        let token = format!("{message}.{}", BASE64.encode(signature));
        assert_eq!(jwt.verify(&token).is_some(), has_external_issuer);
    }
}

/// Covers known attacks: etcd once panicked on a token without a user name, and a token's `alg`
/// must not select how it is verified.
#[test]
fn malformed_expired_and_forged_tokens_are_rejected() {
    let directory = tempfile::tempdir().expect("a directory");
    let (private, _) = write_keys(directory.path(), "HS256");
    let jwt = Jwt::open(&options("HS256", Some(&private), None)).expect("opened");
    let signed = |header: &str, claims: &str| {
        let Some(Signer::Hmac(key)) = &jwt.signer else { unreachable!("opened with HS256") };
        let message = BASE64.encode(header) + "." + &BASE64.encode(claims);
        let signature = BASE64.encode(hmac::sign(key, message.as_bytes()));
        message + "." + &signature
    };
    let good = r#"{"alg":"HS256","typ":"JWT"}"#;
    let is_valid = |header, claims| jwt.verify(&signed(header, claims)).is_some();
    assert!(is_valid(good, r#"{"username":"ann","revision":3}"#));
    assert!(is_valid(good, r#"{"username":"ann","revision":3.0,"exp":99999999999}"#));
    for claims in [
        r#"{"revision":3}"#,
        r#"{"username":7,"revision":3}"#,
        r#"{"username":"ann"}"#,
        r#"{"username":"ann","revision":"3"}"#,
        r#"{"username":"ann","revision":3,"exp":1000}"#,
        r#"{"username":"ann","revision":3,"exp":"later"}"#,
        r#"{"username":"ann","revision":3,"exp":1e300}"#,
        r#"{"username":"ann","revision":3,"exp":-1}"#,
        r#"{"username":"ann","revision":3,"nbf":99999999999}"#,
        "[]",
        "",
    ] {
        assert!(!is_valid(good, claims), "{claims}");
    }
    let claims = r#"{"username":"ann","revision":3}"#;
    for header in [r#"{"alg":"none"}"#, r#"{"alg":"HS512"}"#, "{}", "x"] {
        assert!(!is_valid(header, claims), "{header}");
    }
    let token = signed(good, claims);
    let (message, _) = token.rsplit_once('.').expect("three parts");
    let other = signed(good, r#"{"username":"root","revision":3}"#);
    let (_, signature) = other.rsplit_once('.').expect("three parts");
    for forged in
        ["", ".", "..", message, &format!("{message}."), &format!("{message}.{signature}")]
    {
        assert!(jwt.verify(forged).is_none(), "{forged}");
    }
}

#[test]
fn unusable_keys_are_rejected_with_etcds_messages() {
    let (one, two) = (tempfile::tempdir(), tempfile::tempdir());
    let (one, two) = (one.expect("a directory"), two.expect("a directory"));
    let (private, public) = write_keys(one.path(), "ES256");
    let (_, other) = write_keys(two.path(), "ES256");
    assert_eq!(error(&options("none", None, None)), "auth: invalid auth signature method");
    assert_eq!(error(&options("ES256", None, None)), "auth: missing key data");
    assert_eq!(error(&options("HS256", None, public.as_deref())), "auth: missing key data");
    let matching = options("ES256", Some(&private), public.as_deref());
    assert!(Jwt::open(&JwtOptions { ttl: Duration::ZERO, ..matching }).is_ok(), "at any lifetime");
    let mixed = options("ES256", Some(&private), other.as_deref());
    assert_eq!(error(&mixed), "auth: public and private keys don't match");
    let text = error(&options("RS256", Some(&private), None));
    assert!(text.contains("private") && text.contains("RS256"), "{text}");
    let absent = one.path().join("absent");
    let text = error(&options("ES256", Some(&absent), None));
    assert!(text.starts_with("open ") && text.contains("absent"), "{text}");
}
