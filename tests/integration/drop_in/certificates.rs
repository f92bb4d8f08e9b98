//! A corpus of valid and invalid certificates generated with `openssl`. cored must accept exactly
//! those that etcd accepts, from both clients and servers, except for weak keys. Peer connections
//! use the same two verifiers.

use std::path::Path;
use std::process::Command;

use super::Subject;
use crate::common::{self, Server};

/// Shell functions that generate certificates. Each writes `NAME.key`, `NAME.crt` and `NAME.chain`
/// (the intermediates). `KEY`, `SUBJECT` and `SIGN` override the `openssl` options.
const TOOLS: &str = r#"
HOST=subjectAltName=IP:127.0.0.1 CA=basicConstraints=critical,CA:TRUE
issue() { # NAME ISSUER EXTENSION…; without extensions it has version 1, before OpenSSL 3.2
  local name=$1 issuer=$2 by="-CA $2.crt -CAkey $2.key"; shift 2
  [ $issuer != self ] || by="-key $name.key"
  printf '%b\n' "$@" > $name.ext
  openssl req -newkey ${KEY:-ec -pkeyopt ec_paramgen_curve:P-256} -nodes -subj "${SUBJECT:-/CN=$KIND-$name}" -keyout $name.key -out $name.csr
  openssl x509 -req -in $name.csr $by -days 2 ${1:+-extfile $name.ext} ${SIGN:-} -out $name.crt
  if [ -e $issuer.intermediate ]; then cat $issuer.crt $issuer.chain; fi > $name.chain
}
trust() { cat $1.crt >> ../trusted.crt; }
root() { issue root self "$@" && trust root && ISSUER=root; }
intermediate() { issue $((++N)) $ISSUER "$@" && touch $N.intermediate && ISSUER=$N; }
leaf() { issue leaf $ISSUER "$@"; }
ISSUER=../common/root N=0
"#;

/// The roles in which a certificate is accepted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ValidRoles {
    Both,
    Client,
    Server,
    Neither,
    /// The key is weak: etcd accepts the certificate in both roles, cored in neither.
    Weak,
}
use ValidRoles::{Both, Client, Neither, Weak};

#[rustfmt::skip]
const CORPUS: &[(&str, ValidRoles, &str)] = &[
    // Keys and signatures.
    ("plain", Both, "leaf $HOST"),
    ("rsa-pss", Both, "KEY=rsa:2048 intermediate $CA; KEY=rsa:2048 SIGN='-sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:digest' leaf $HOST
        openssl rsa -in leaf.key -traditional -out pkcs1.key; mv pkcs1.key leaf.key"),
    ("p521-sec1", Both, "KEY='ec -pkeyopt ec_paramgen_curve:P-521' SIGN=-sha512 leaf $HOST
        { openssl ecparam -name secp521r1; openssl ec -in leaf.key; } > sec1.key; mv sec1.key leaf.key"),
    ("ed25519", Both, "KEY=ed25519 intermediate $CA; KEY=ed25519 leaf $HOST; sed 's/PRIVATE/ED25519 &/' leaf.key > served.key"),
    ("mislabeled-key", Both, "leaf $HOST; openssl ec -in leaf.key | sed 's/EC PRIVATE/PRIVATE/; s/$/\\r/' > served.key"),
    ("rsa-1024", Weak, "KEY=rsa:1024 leaf $HOST"),
    ("rsa-1024-issuer", Weak, "KEY=rsa:1024 root $CA; leaf $HOST"),
    ("sha1", Neither, "SIGN=-sha1 leaf $HOST"),
    ("sha1-root", Both, "SIGN=-sha1 root $CA; leaf $HOST"),
    ("forged", Neither, "SUBJECT=/CN=common-root issue fake self $CA; issue leaf fake $HOST"),
    // Versions and chains.
    ("version-1", Client, "intermediate $CA; leaf"),
    ("version-1-root", Both, "root; leaf $HOST"),
    ("version-1-intermediate", Neither, "intermediate; leaf $HOST"),
    ("leaf-is-ca", Both, "intermediate $CA; leaf $HOST $CA"),
    ("untidy-chain", Both, "intermediate $CA; intermediate $CA; leaf $HOST; issue other self $CA; cat 1.crt other.crt ../common/root.crt 2.crt 1.crt > leaf.chain"),
    ("missing-intermediate", Neither, "intermediate $CA; leaf $HOST; : > leaf.chain"),
    ("trusted-intermediate", Both, "issue top self $CA; issue middle top $CA; trust middle; issue leaf middle $HOST"),
    ("trusted-label", Both, "issue top self $CA; openssl x509 -in top.crt -trustout >> ../trusted.crt; issue leaf top $HOST"),
    ("pinned", Both, "issue top self $CA; issue leaf top $HOST; trust leaf"),
    ("pinned-self-signed", Both, "issue leaf self $HOST; trust leaf"),
    ("pinned-expired", Neither, "SIGN='-days -1' issue leaf self $HOST; trust leaf"),
    ("signed-by-pinned", Neither, "root $HOST; leaf $HOST"),
    ("self-signed", Neither, "issue leaf self $HOST $CA"),
    ("issuer-is-no-ca", Neither, "intermediate basicConstraints=CA:FALSE; leaf $HOST"),
    ("issuer-may-not-sign", Neither, "intermediate $CA keyUsage=digitalSignature; leaf $HOST"),
    ("root-may-not-sign", Neither, "root $CA keyUsage=cRLSign; leaf $HOST"),
    ("path-length", Both, "root $CA,pathlen:1; intermediate $CA,pathlen:0; leaf $HOST $CA"),
    ("path-too-long", Neither, "intermediate $CA,pathlen:0; intermediate $CA; leaf $HOST"),
    ("path-too-long-for-root", Neither, "root $CA,pathlen:0; intermediate $CA; leaf $HOST"),
    // Expiry and revocation.
    ("expired", Neither, "SIGN='-days -1' leaf $HOST"),
    ("expired-intermediate", Neither, "SIGN='-days -1' intermediate $CA; leaf $HOST"),
    ("expired-root", Neither, "SIGN='-days -1' root $CA; leaf $HOST"),
    ("renewed-root", Both, "SIGN='-days -1' root $CA; openssl x509 -in root.crt -key root.key -days 2 >> ../trusted.crt; leaf $HOST"),
    ("revoked", ValidRoles::Server, "SIGN='-set_serial 200' leaf $HOST"),
    ("revoked-intermediate", ValidRoles::Server, "SIGN='-set_serial 200' intermediate $CA; leaf $HOST"),
    ("serial-zero", Both, "SIGN='-set_serial 0' leaf $HOST"),
    // Usages and other extensions.
    ("any-usage", Both, "intermediate $CA extendedKeyUsage=anyExtendedKeyUsage; leaf $HOST extendedKeyUsage=anyExtendedKeyUsage"),
    ("client-usage", Client, "leaf $HOST extendedKeyUsage=critical,clientAuth keyUsage=critical,keyEncipherment"),
    ("issuer-for-servers", ValidRoles::Server, "intermediate $CA extendedKeyUsage=serverAuth; leaf $HOST extendedKeyUsage=anyExtendedKeyUsage"),
    ("root-for-mail", Neither, "root $CA extendedKeyUsage=emailProtection; leaf $HOST"),
    ("unknown-extension", Both, "leaf $HOST 1.2.3.4=ASN1:NULL"),
    ("unknown-critical", Neither, "leaf $HOST 1.2.3.4=critical,ASN1:NULL"),
    ("unknown-critical-root", Neither, "root $CA nsCertType=critical,sslCA; leaf $HOST"),
    ("ca-is-not-der", Neither, "intermediate basicConstraints=critical,DER:3003010101; leaf $HOST"),
    ("malformed-key-identifier", Neither, "leaf $HOST 2.5.29.14=DER:02020102"),
    ("malformed-distribution-points", Neither, "leaf $HOST 2.5.29.31=critical,DER:0500"),
    // Policies.
    ("malformed-policies", Neither, "leaf $HOST certificatePolicies=1.2.3,1.2.3"),
    ("critical-policy", Both, "intermediate $CA certificatePolicies=critical,1.2.3; leaf $HOST certificatePolicies=critical,1.2.4"),
    ("required-policy", Both, "intermediate $CA certificatePolicies=1.2.3 policyMappings=1.2.3:1.2.4 policyConstraints=critical,requireExplicitPolicy:0
        leaf $HOST certificatePolicies=1.2.4"),
    ("wrong-policy", Neither, "intermediate $CA certificatePolicies=1.2.3 policyConstraints=requireExplicitPolicy:1; leaf $HOST certificatePolicies=1.2.4"),
    ("inhibited-any-policy", Neither, "intermediate $CA certificatePolicies=1.2.3 policyConstraints=requireExplicitPolicy:0 inhibitAnyPolicy=0
        leaf $HOST certificatePolicies=2.5.29.32.0"),
    // Names.
    ("other-host", Client, "SUBJECT=/CN=127.0.0.1 leaf subjectAltName=IP:127.0.0.2,DNS:127.0.0.1"),
    ("odd-names", Both, "SUBJECT=/ leaf 'subjectAltName=critical,DNS:a_b..c,DNS:*,URI:urn:x,RID:1.2.3,IP:127.0.0.1'"),
    ("permitted-names", Both, "root $CA 'nameConstraints=critical,permitted;IP:127.0.0.0/255.0.0.0,permitted;DNS:a.test,permitted;email:.test,permitted;URI:a.test'
        leaf $HOST,DNS:*.A.test,email:b@a.test,URI:spiffe://a.test:1/b $CA"),
    ("name-not-permitted", Neither, "root $CA 'nameConstraints=permitted;DNS:a.test'; leaf $HOST,DNS:ba.test"),
    ("address-excluded", Neither, "intermediate $CA 'nameConstraints=excluded;IP:127.0.0.0/255.0.0.0'; leaf $HOST $CA"),
    ("wildcard-excluded", Neither, "intermediate $CA 'nameConstraints=excluded;DNS:b.a.test'; leaf $HOST,DNS:*.a.test"),
    ("uri-not-permitted", Neither, "intermediate $CA 'nameConstraints=permitted;URI:a.test'; leaf $HOST,URI:https://a.test@b.test/"),
    ("mailbox-not-permitted", Neither, "intermediate $CA 'nameConstraints=permitted;email:b@a.test'; leaf $HOST,email:c@a.test"),
    ("mask-with-gaps", Neither, "intermediate $CA 'nameConstraints=permitted;IP:127.0.0.0/255.0.255.0'; leaf $HOST"),
    ("mailbox-with-two-domains", Neither, "intermediate $CA 'nameConstraints=permitted;email:a.test'; leaf $HOST,email:x@b.test@a.test"),
    // The address is `"x"@a.test`, and the URI `https://b\@a.test`.
    ("quoted-mailbox-excluded", Neither, "intermediate $CA 'nameConstraints=excluded;email:x@a.test'
        leaf subjectAltName=DER:301287047f000001810a22782240612e74657374"),
    ("malformed-uri-user", Neither, "leaf subjectAltName=DER:301987047f000001861168747470733a2f2f625c40612e74657374"),
    ("malformed-uri-port", Neither, "leaf $HOST,URI:https://a.test:b.test/"),
    ("malformed-uri", Neither, "leaf $HOST,URI:https://a.test/%zz"),
    // It excludes a name of the unknown kind [9], and then 127.0.0.0/8.
    ("excluded-after-unknown-kind", Neither, "intermediate $CA nameConstraints=DER:3013a1113003890178300a87087f000000ff000000; leaf $HOST"),
    ("directory-constraint", Both, "intermediate $CA 'nameConstraints=permitted;dirName:d\\n[d]\\nO=x'; leaf $HOST"),
    ("critical-directory-constraint", Neither, "intermediate $CA 'nameConstraints=critical,permitted;dirName:d\\n[d]\\nO=x'; leaf $HOST"),
];

/// The common root, the certificate that the servers start with, and a CRL with the serial number
/// 200.
const COMMON: &str = "root $CA; leaf $HOST; SIGN='-set_serial 200' issue revoked root $HOST
    printf '[ca]\\ndefault_ca=ca\\ndatabase=index\\ndefault_md=sha256\\ncrlnumber=number\\n' > ca.cnf; : > index; echo 01 > number
    openssl ca -config ca.cnf -cert root.crt -keyfile root.key -revoke revoked.crt
    openssl ca -config ca.cnf -cert root.crt -keyfile root.key -gencrl -crldays 2 | openssl crl -outform DER -out ../revoked.crl";

on_both!(exactly_the_valid_certificates_are_accepted);

fn exactly_the_valid_certificates_are_accepted(subject: Subject) {
    let corpus = common::directory();
    let kinds = CORPUS.iter().map(|&(kind, _, script)| (kind, script));
    for (kind, script) in [("common", COMMON)].into_iter().chain(kinds) {
        let script = format!("mkdir {kind}; cd {kind}; KIND={kind}\n{TOOLS}\n{script}");
        let (is_made, output) = shell(corpus.path(), &script);
        assert!(is_made, "{kind}: {output}");
    }
    let wrong = check(subject, corpus.path());
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// Tests each certificate as a client certificate and as a server certificate. Returns the
/// mismatches.
fn check(subject: Subject, corpus: &Path) -> Vec<String> {
    let is_etcd = subject == Subject::Etcd;
    let ctl = match subject {
        Subject::Cored => crate::common::ctl::binary(),
        Subject::Etcd => subject.binary().with_file_name("etcdctl"),
    };
    // Replaces the server's certificate. Both etcd and cored reload it on the next connection.
    let serve = |kind: &str| {
        let script = format!(
            "cd {kind}; cat leaf.crt leaf.chain > ../new; mv ../new ../served.crt
            [ -e served.key ] || cp leaf.key served.key; cp served.key ../new; mv ../new ../served.key"
        );
        assert!(shell(corpus, &script).0);
    };
    serve("common");
    let place = subject.place();
    let port = place.client;
    let server = Server::start_in(place, |command| {
        command.current_dir(corpus).arg(format!("--listen-client-urls=https://127.0.0.1:{port}"));
        command.args(["--cert-file=served.crt", "--key-file=served.key"]);
        command.args(["--trusted-ca-file=trusted.crt", "--client-crl-file=revoked.crl"]);
    });
    let mut wrong = Vec::new();
    let is_valid = |valid, role| valid == Both || valid == role || valid == Weak && is_etcd;
    for (&(kind, valid, _), version) in CORPUS.iter().zip(["tls1_3", "tls1_2"].iter().cycle()) {
        let script = format!(
            "cd {kind}; [ ! -s leaf.chain ] || chain='-cert_chain leaf.chain'
            printf 'GET /version HTTP/1.0\\r\\n\\r\\n' | openssl s_client -quiet -{version} -cipher DEFAULT@SECLEVEL=0 \\
                -connect 127.0.0.1:{port} -cert leaf.crt -key leaf.key $chain"
        );
        let (_, output) = shell(corpus, &script);
        if output.contains("etcdserver") != is_valid(valid, Client) {
            wrong.push(format!("{kind} from a client: {output}"));
        }
    }
    // No server loads a malformed certificate as its own, and cored no key of 1024 bits.
    let loads = |kind: &str| !kind.starts_with("malformed-") && (is_etcd || kind != "rsa-1024");
    for &(kind, valid, _) in CORPUS.iter().filter(|it| loads(it.0)) {
        serve(kind);
        // The CLIs retry until they time out, so use a short timeout if a rejection is expected.
        let is_valid = is_valid(valid, ValidRoles::Server);
        let timeout = if is_valid { "30s" } else { "300ms" };
        let script = format!(
            "{} --endpoints=https://127.0.0.1:{port} --dial-timeout={timeout} --command-timeout={timeout} \\
                --cacert=trusted.crt --cert=common/leaf.crt --key=common/leaf.key get a",
            ctl.display()
        );
        let (is_accepted, output) = shell(corpus, &script);
        if is_accepted != is_valid {
            wrong.push(format!("{kind} from a server: {output}"));
        }
    }
    if !is_etcd {
        let log = server.process.output.text();
        assert!(log.contains("has an RSA key of 1024 bits"), "{log}");
        assert!(!log.contains("cannot use the changed certificates"), "{log}");
    }
    wrong
}

/// Runs a script until a command fails. Returns whether none did, and the output.
fn shell(directory: &Path, script: &str) -> (bool, String) {
    let mut bash = Command::new("bash");
    bash.args(["-ec", &format!("exec 2>&1\n{script}")]).current_dir(directory);
    let output = bash.output().expect("there is a shell");
    (output.status.success(), String::from_utf8_lossy(&output.stdout).into_owned())
}
