//! Client-facing TLS: which clients are accepted, reloading certificates at run time, and the
//! different URL schemes. Slow handshakes are tested in `crates/frontend/src`, with shorter
//! timeouts.

use std::fs;
use std::io::{self, Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use rcgen::{SerialNumber, date_time_ymd};
use rustls::{ClientConfig, HandshakeKind};

use crate::common::certificates::{Authority, connect, get_status_line};
use crate::common::{Process, READY, Server, ServerSetup, auth, free_port};

/// The first bytes of an HTTP/2 client.
const HTTP2: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
const HTTP1: &[u8] = b"GET /health HTTP/1.1\r\nhost: localhost\r\n\r\n";

/// Starts a server with TLS, and with plain HTTP on the same port for the test helpers.
fn start(place: ServerSetup, flags: &[String]) -> Server {
    let urls = format!("http://127.0.0.1:{0},https://127.0.0.1:{0}", place.client);
    let mut command = place.command();
    command.args(["--listen-client-urls", &urls]).args(flags);
    let process = Process::spawn(&mut command);
    assert!(process.output.wait_for(READY, 0), "{}", process.output.text());
    Server { place, process }
}

fn flag(name: &str, path: &Path) -> String {
    format!("--{name}={}", path.display())
}

/// Whether the server responds to a client that sends these first bytes.
fn responds(port: u16, client: &Arc<ClientConfig>, first: &[u8]) -> bool {
    let mut connection = connect(port, client);
    let read = connection.write_all(first).and_then(|()| connection.read(&mut [0; 16]));
    read.is_ok_and(|count| count > 0)
}

#[test]
fn a_member_does_not_dial_a_peer_whose_certificate_is_revoked() {
    let place = ServerSetup::new();
    let authority = Authority::new(place.directory.path(), "authority");
    let own = authority.issue_with("server", |params| {
        params.serial_number = Some(SerialNumber::from(7));
    });
    let port = place.client;
    let _server =
        start(place, &[flag("cert-file", &own.cert_file), flag("key-file", &own.key_file)]);
    let dial = |revoked: u64| {
        let tls = cored_config::tls::Tls {
            trusted_ca_file: Some(authority.file.clone()),
            crl_file: Some(authority.revoke(&[revoked])),
            ..Default::default()
        };
        let config = cored_net::tls::member(&tls).expect("valid files");
        let mut socket = std::net::TcpStream::connect(("127.0.0.1", port)).expect("it listens");
        cored_net::tls::connect(config, "127.0.0.1", &mut socket).map(drop)
    };
    dial(8).expect("another certificate is revoked");
    let error = dial(7).expect_err("revoked").to_string();
    assert!(error.contains("is revoked"), "{error}");
}

#[test]
fn only_clients_with_a_valid_certificate_are_accepted() {
    let place = ServerSetup::new();
    let directory = place.directory.path().to_owned();
    let authority = Authority::new(&directory, "authority");
    let other = Authority::new(&directory, "other");
    let own = authority.issue("server");
    // Check each kind of port: etcd's gRPC port once ignored the CRL (GHSA-3wh4-j44w-pg92).
    let (grpc, http, monitoring) = (place.client, free_port(), free_port());
    let _server = start(
        place,
        &[
            flag("cert-file", &own.cert_file),
            flag("key-file", &own.key_file),
            flag("trusted-ca-file", &authority.file),
            flag("client-crl-file", &authority.revoke(&[7])),
            "--client-cert-auth".into(),
            "--client-cert-allowed-hostname=alice.example,bob.example".into(),
            format!("--listen-client-http-urls=https://127.0.0.1:{http}"),
            format!("--listen-metrics-urls=https://127.0.0.1:{monitoring}"),
        ],
    );
    let client = |name: &str| authority.client(Some(&authority.issue(name)));
    let late = authority.issue_with("alice.example", |params| {
        params.not_after = date_time_ymd(2020, 1, 1);
    });
    let late = authority.client(Some(&late));
    let revoked = authority.issue_with("alice.example", |params| {
        params.serial_number = Some(SerialNumber::from(7));
    });
    let revoked = authority.client(Some(&revoked));
    let unknown = authority.client(Some(&other.issue("alice.example")));
    for (what, client, is_good) in [
        ("good", client("alice.example"), true),
        ("another good", client("bob.example"), true),
        ("a name that is not allowed", client("carol.example"), false),
        ("expired", late, false),
        ("revoked", revoked, false),
        ("signed by another authority", unknown, false),
        ("none", authority.client(None), false),
    ] {
        assert_eq!(responds(grpc, &client, HTTP2), is_good, "{what}, gRPC");
        assert_eq!(responds(http, &client, HTTP1), is_good, "{what}, HTTP");
        assert_eq!(responds(monitoring, &client, HTTP1), is_good, "{what}, monitoring");
    }
    assert!(!responds(grpc, &client("alice.example"), HTTP1), "this port serves only gRPC");
}

/// Stops the load when the test ends, also after a panic.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

#[test]
fn changed_certificates_are_reloaded_under_load() {
    let place = ServerSetup::new();
    let directory = place.directory.path().to_owned();
    let authority = Authority::new(&directory, "authority");
    let own = authority.issue("server");
    let list = authority.revoke(&[]);
    let server = start(
        place,
        &[
            flag("cert-file", &own.cert_file),
            flag("key-file", &own.key_file),
            flag("trusted-ca-file", &authority.file),
            flag("client-crl-file", &list),
        ],
    );
    let port = server.place.client;
    let [mine, theirs] = [1, 2].map(|serial: u64| {
        authority.issue_with(&format!("client{serial}"), |params| {
            params.serial_number = Some(SerialNumber::from(serial));
        })
    });
    let theirs = authority.client(Some(&theirs));
    let (stop, rounds) = (AtomicBool::new(false), AtomicUsize::new(0));
    std::thread::scope(|scope| {
        // One connection is kept and others are opened and closed. No request may fail.
        let load = scope.spawn(|| -> io::Result<()> {
            let mut kept = connect(port, &theirs);
            while !stop.load(Ordering::SeqCst) {
                get_status_line(&mut kept, "/health")?;
                get_status_line(&mut connect(port, &theirs), "/health")?;
                rounds.fetch_add(1, Ordering::SeqCst);
            }
            Ok(())
        });
        let stop_guard = StopOnDrop(&stop);
        let more_rounds = || {
            let enough = rounds.load(Ordering::SeqCst) + 10;
            while rounds.load(Ordering::SeqCst) < enough && !load.is_finished() {
                std::thread::yield_now();
            }
        };
        let see = |client: &Arc<ClientConfig>| {
            let mut connection = connect(port, client);
            get_status_line(&mut connection, "/health").map(|_| connection)
        };
        // The certificate that the server presents to a new client, which resumes no session.
        let shown = || {
            let connection = see(&authority.client(Some(&mine))).expect("accepted");
            connection.conn.peer_certificates().expect("after the handshake")[0].to_vec()
        };
        let old = shown();
        let good = fs::read(&own.cert_file).expect("readable");
        fs::write(&own.cert_file, "no certificate").expect("written");
        more_rounds();
        assert_eq!(shown(), old, "the old certificate must stay");
        let complaint = "cannot use the changed certificates; keeping the old ones";
        assert!(server.process.output.wait_for(complaint, 0));
        fs::write(&own.cert_file, good).expect("written");
        authority.issue("server");
        more_rounds();
        assert!(shown() != old, "the new certificate must be used");

        // A client that resumes its session does not send its certificate again, but the server
        // still checks it.
        let mine = authority.client(Some(&mine));
        see(&mine).expect("accepted");
        let resumed = see(&mine).expect("accepted");
        assert_eq!(resumed.conn.handshake_kind(), Some(HandshakeKind::Resumed));
        authority.revoke(&[1]);
        assert!(see(&mine).is_err(), "it was revoked");
        more_rounds();
        drop(stop_guard);
        load.join().expect("no panic").expect("every request succeeds");
    });
}

/// Archivers, mirrors and standbys run for longer than their certificates are valid.
#[test]
fn a_reconnecting_client_uses_renewed_certificates() {
    let place = ServerSetup::new();
    let directory = place.directory.path().to_owned();
    // Replaces the CA and both certificates, overwriting the same files.
    let renew = || {
        let authority = Authority::new(&directory, "authority");
        (authority.issue("server"), authority.issue("client"), authority.file)
    };
    let (own, client, trusted) = renew();
    let flags = [
        flag("cert-file", &own.cert_file),
        flag("key-file", &own.key_file),
        flag("trusted-ca-file", &trusted),
    ];
    let mut server = start(place, &flags);
    server.put("key", "before");
    let mut watch = crate::common::ctl::without_timeouts();
    watch.args(["watch", "key", "--rev=1"]).args([
        format!("--endpoints=https://127.0.0.1:{}", server.place.client),
        flag("cacert", &trusted),
        flag("cert", &client.cert_file),
        flag("key", &client.key_file),
    ]);
    let watch = Process::spawn(&mut watch);
    assert!(watch.output.wait_for("before", 0), "{}", watch.output.text());
    renew();
    server.process.kill();
    let server = start(server.place, &flags);
    server.put("key", "after");
    assert!(watch.output.wait_for("after", 0), "{}", watch.output.text());
}

#[test]
fn urls_of_all_kinds_are_served_side_by_side() {
    let place = ServerSetup::new();
    let directory = place.directory.path().to_owned();
    let (plain, secure) = (directory.join("plain.sock"), directory.join("secure.sock"));
    // A stale socket file from a killed process must not prevent startup.
    drop(std::os::unix::net::UnixDatagram::bind(&plain).expect("free"));
    let port = free_port();
    let urls = format!(
        "http://127.0.0.1:{},https://localhost:{port},unix://{},unixs://{}",
        place.client,
        plain.display(),
        secure.display()
    );
    let mut server = start(place, &["--auto-tls".into(), format!("--listen-client-urls={urls}")]);
    let own = server.place.data().join("fixtures/client/cert.pem");
    let trust = cored_net::tls::Trust::File(&own);
    let client = Arc::new(cored_net::tls::client(trust, None).expect("the server has made it"));
    assert!(responds(port, &client, HTTP1) && responds(port, &client, HTTP2));
    server.assert_serves();

    let mut local = UnixStream::connect(&plain).expect("it listens");
    local.write_all(HTTP1).expect("sent");
    let mut response = [0; 15];
    local.read_exact(&mut response).expect("a response");
    assert_eq!(&response, b"HTTP/1.1 200 OK");
    let name = "localhost".try_into().expect("a name");
    let secured = rustls::ClientConnection::new(client, name).expect("a client");
    let local = UnixStream::connect(&secure).expect("it listens");
    let mut local = rustls::StreamOwned::new(secured, local);
    local.write_all(HTTP1).expect("sent");
    local.read_exact(&mut response).expect("a response");
    assert_eq!(&response, b"HTTP/1.1 200 OK");

    assert!(server.stop().0.success());
    assert!(!plain.exists() && !secure.exists());
}

/// Runs a shell command in `directory` and returns its output.
fn shell(directory: &Path, line: &str) -> String {
    let output = std::process::Command::new("bash")
        .args(["-c", &format!("exec 2>&1; {line}")])
        .current_dir(directory)
        .output()
        .expect("there is a shell");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// A CA and two clients, created by `openssl`. Alice's certificate is X.509 version 1.
const CERTIFICATES: &str = "
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 9 -subj /CN=authority -keyout ca.key -out ca.crt
openssl req -newkey rsa:2048 -nodes -subj /CN=alice -keyout alice.key -out alice.csr
openssl x509 -req -in alice.csr -CA ca.crt -CAkey ca.key -CAcreateserial -days 9 -out alice.crt
openssl req -x509 -newkey rsa:2048 -nodes -days 9 -subj /CN=mallory -keyout mallory.key -out mallory.crt";

#[test]
fn openssl_and_curl_are_served() {
    let place = ServerSetup::new();
    let directory = place.directory.path().to_owned();
    let made = shell(&directory, CERTIFICATES);
    // Clients must work with all these kinds of server keys.
    let certify = |key: &str| {
        let line = format!(
            "openssl req -newkey {key} -nodes -subj /CN=server -keyout new.key -out server.csr &&
             openssl x509 -req -in server.csr -CA ca.crt -CAkey ca.key -days 9 -out new.crt \
             -extfile <(echo subjectAltName=DNS:localhost) && mv new.key server.key && mv new.crt server.crt"
        );
        shell(&directory, &line)
    };
    let made = made + &certify("rsa:2048");
    assert!(directory.join("server.crt").exists(), "{made}");
    let server = start(
        place,
        &[
            flag("cert-file", &directory.join("server.crt")),
            flag("key-file", &directory.join("server.key")),
            flag("trusted-ca-file", &directory.join("ca.crt")),
            "--client-cert-auth".into(),
            "--cipher-suites=TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384,TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384".into(),
        ],
    );
    let port = server.place.client;
    let alice = "--cacert ca.crt --cert alice.crt --key alice.key";
    let curl = |flags: &str| {
        shell(&directory, &format!("curl -sSi {flags} https://localhost:{port}/health"))
    };
    let health = r#"{"health":"true","reason":""}"#;
    for (flags, version) in [("--http1.1", "HTTP/1.1 200 OK"), ("--http2", "HTTP/2 200")] {
        let response = curl(&format!("{alice} {flags}"));
        assert!(response.starts_with(version) && response.ends_with(health), "{response}");
    }
    for strange in ["--cacert ca.crt", "--cacert ca.crt --cert mallory.crt --key mallory.key"] {
        let response = curl(strange);
        assert!(!response.contains("health"), "{response}");
    }
    let openssl = |flags: &str| {
        let request = r"printf 'GET /health HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n'";
        let client = "openssl s_client -CAfile ca.crt -cert alice.crt -key alice.key -ign_eof";
        shell(&directory, &format!("{request} | {client} -connect localhost:{port} {flags}"))
    };
    for version in ["-tls1_2", "-tls1_3"] {
        let first = openssl(&format!("{version} -alpn h2,http/1.1 -sess_out session"));
        assert!(first.contains("\nNew, ") && first.contains(health), "{first}");
        assert!(first.contains("ALPN protocol: h2"), "{first}");
        let second = openssl(&format!("{version} -sess_in session"));
        assert!(second.contains("\nReused, ") && second.contains(health), "{second}");
    }
    for rejected in ["-tls1_1", "-tls1_2 -cipher ECDHE-RSA-AES128-GCM-SHA256"] {
        let response = openssl(rejected);
        assert!(!response.contains("health"), "{response}");
    }
    for key in [
        "ec -pkeyopt ec_paramgen_curve:P-256",
        "ec -pkeyopt ec_paramgen_curve:P-521",
        "ed25519",
        "rsa:3072",
    ] {
        let made = certify(key);
        let response = openssl("");
        assert!(response.contains(health), "{key}: {made}{response}");
        assert!(response.contains("Verify return code: 0 (ok)"), "{key}: {response}");
    }
}

#[test]
fn a_starting_member_responds_to_probes_over_tls() {
    let place = ServerSetup::new();
    let authority = Authority::new(place.directory.path(), "authority");
    let own = authority.issue("server");
    let mut command = place.command();
    command.arg(format!("--listen-client-urls=https://127.0.0.1:{}", place.client));
    command.args([flag("cert-file", &own.cert_file), flag("key-file", &own.key_file)]);
    command.args([flag("trusted-ca-file", &authority.file), "--client-cert-auth".into()]);
    // It waits for `cluster init`.
    command.arg("--membership=auto");
    let process = Process::spawn(&mut command);
    assert!(process.output.wait_for("waiting to be admitted", 0), "{}", process.output.text());
    let client = authority.client(Some(&authority.issue("prober")));
    for (path, status) in [("/livez", "200"), ("/readyz", "503"), ("/v3/kv/raw/a", "503")] {
        let line = get_status_line(&mut connect(place.client, &client), path).expect("a response");
        assert!(line.contains(status), "{path}: {line}");
    }
    assert!(!responds(place.client, &authority.client(None), HTTP1));
}

#[test]
fn the_expiry_of_a_generated_certificate_is_watched() {
    let server = start(ServerSetup::new(), &["--auto-tls".into()]);
    crate::common::wait::wait_until("the metrics name the file", || {
        let page = server.http().request("GET", "/metrics", b"").expect("a response");
        String::from_utf8_lossy(&page.body).contains("fixtures/client/cert.pem")
    });
}

#[test]
fn a_proxy_can_keep_the_user_of_its_certificate_from_its_clients() {
    let place = ServerSetup::new();
    let authority = Authority::new(place.directory.path(), "authority");
    let own = authority.issue("server");
    let flags = [
        flag("cert-file", &own.cert_file),
        flag("key-file", &own.key_file),
        flag("trusted-ca-file", &authority.file),
        "--client-cert-auth".into(),
    ];
    let server = start(place, &flags);
    auth::enable_for_tenants(server.port());
    let root = authority.client(Some(&authority.issue("root")));
    let status_line = |header: &str| {
        let mut connection = connect(server.port(), &root);
        write!(connection, "GET /debug/hot HTTP/1.1\r\nhost: localhost\r\n{header}\r\n").unwrap();
        let mut line = [0; 12];
        connection.read_exact(&mut line).unwrap();
        String::from_utf8_lossy(&line).into_owned()
    };
    assert_eq!(status_line(""), "HTTP/1.1 200");
    assert_eq!(status_line("Grpcgateway-Accept: */*\r\n"), "HTTP/1.1 400");
}
