//! Test helpers for this crate and its dependents: executors, certificates, sockets and waiting.

pub mod wait;

use std::cell::RefCell;
use std::fs;
use std::future::poll_fn;
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::rc::Rc;
use std::sync::LazyLock;
use std::task::{Poll, Waker};

use cored_config::tls::{Pair, Tls};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

use crate::runtime::{Driver, run, spawn};

/// Reports that this test is skipped because it `needs` something. If `CI` is set, as it always is in
/// `cargo xtask`, the test fails instead. Writes to stderr directly, since `println!` is only shown
/// for failed tests.
pub fn skip(needs: &str) {
    assert!(std::env::var_os("CI").is_none(), "CI skips no test, and this one needs {needs}");
    let test = std::thread::current().name().unwrap_or_default().to_owned();
    let _ = std::io::Write::write_fmt(
        &mut std::io::stderr(),
        format_args!("left out: {test} needs {needs}\n"),
    );
}

/// The driver for other modules' tests: `CORED_TEST_IO` (`uring` or `threads`) if set, otherwise
/// io_uring where available.
pub fn driver() -> Driver {
    match std::env::var("CORED_TEST_IO").as_deref() {
        Ok("uring") => Driver::Uring,
        Ok("threads") => Driver::Epoll,
        Ok(other) => panic!("CORED_TEST_IO={other}"),
        Err(_) => drivers()[0],
    }
}

/// The drivers that work on this machine, the preferred one first.
pub fn drivers() -> Vec<Driver> {
    // On a new thread, because the caller's may already be running an executor.
    static HAS_URING: LazyLock<bool> = LazyLock::new(|| {
        cored_os::raise(cored_os::Resource::Memlock);
        let ran = std::thread::spawn(|| run(Driver::Uring, None, async {})).join();
        ran.expect("no panic").is_ok()
    });
    if *HAS_URING {
        return vec![Driver::Uring, Driver::Epoll];
    }
    skip("io_uring, for half of its checks");
    vec![Driver::Epoll]
}

/// Spawns a task and returns a future for its result.
pub fn task<T: 'static>(future: impl Future<Output = T> + 'static) -> impl Future<Output = T> {
    let result: Rc<RefCell<(Option<T>, Option<Waker>)>> = Rc::default();
    let done = Rc::clone(&result);
    spawn(async move {
        let value = future.await;
        let waker = done.borrow_mut().1.take();
        done.borrow_mut().0 = Some(value);
        waker.into_iter().for_each(Waker::wake);
    });
    poll_fn(move |cx| {
        let mut result = result.borrow_mut();
        result.1 = Some(cx.waker().clone());
        result.0.take().map_or(Poll::Pending, Poll::Ready)
    })
}

pub type Authority = CertifiedIssuer<'static, KeyPair>;

/// Creates a CA, and writes its certificate to `ca.crt`.
pub fn authority(directory: &Path) -> Authority {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, "authority");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate().expect("a key");
    let authority = CertifiedIssuer::self_signed(params, key).expect("a certificate");
    fs::write(directory.join("ca.crt"), authority.pem()).expect("written");
    authority
}

/// Creates a certificate for 127.0.0.1 with the common name `name`.
pub fn issue(
    authority: &Authority,
    directory: &Path,
    name: &str,
    change: impl FnOnce(&mut CertificateParams),
) -> Pair {
    let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).expect("a name");
    params.distinguished_name.push(DnType::CommonName, name);
    change(&mut params);
    let key = KeyPair::generate().expect("a key");
    let certificate = params.signed_by(&key, authority).expect("a certificate");
    let file = |extension: &str| directory.join(format!("{name}.{extension}"));
    let pair = Pair { cert_file: file("crt"), key_file: file("key") };
    fs::write(&pair.cert_file, certificate.pem()).expect("written");
    fs::write(&pair.key_file, key.serialize_pem()).expect("written");
    pair
}

/// A member's TLS settings with this certificate.
pub fn rules(directory: &Path, pair: Pair) -> Tls {
    Tls {
        pair: Some(pair),
        trusted_ca_file: Some(directory.join("ca.crt")),
        client_cert_auth: true,
        check_address: true,
        ..Tls::default()
    }
}

/// Connects from the address `from`.
pub fn connect_from(from: &str, to: SocketAddr) -> TcpStream {
    let from = SocketAddr::new(from.parse().expect("an address"), 0);
    let connect = async move {
        let socket = tokio::net::TcpSocket::new_v4()?;
        socket.bind(from)?;
        socket.connect(to).await?.into_std()
    };
    // Use a new thread, because the caller's thread may already be running a tokio runtime.
    let thread = std::thread::spawn(|| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime?.block_on(connect)
    });
    let stream = thread.join().expect("no panic").expect("it listens");
    stream.set_nonblocking(false).expect("a socket");
    stream.set_read_timeout(Some(wait::TIMEOUT)).expect("a socket");
    stream
}
