//! Hosts in network namespaces of their own, joined by a switch in this process that sees every IP
//! packet. Faults therefore hit the kernel's TCP, unlike those of [`network`](super::network). Needs
//! root, `/dev/net/tun` and `ip`.
//!
//! Host `i` has the address 10.77.0.`i+1`. Clients reach it through a forwarded port, which no fault
//! affects. All threads run until the process exits.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::fd::AsRawFd as _;
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::sync::{Arc, Mutex, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use cored_random::Random;

use super::wait::hold_fault;

const PEER_PORT: u16 = 2380;

/// A limited link drops packets that would wait longer than this.
const QUEUE_TIME: Duration = Duration::from_millis(40);

/// What happens to packets. The default passes all.
#[derive(Clone, Debug, Default)]
pub struct Faults {
    /// The (sender, receiver) pairs whose packets vanish.
    pub dropped: Vec<(usize, usize)>,
    /// Likewise, but only on connections that the sender has opened, as by a firewall.
    pub blocked: Vec<(usize, usize)>,
    /// The host that neither sends nor receives packets of more than 1,300 bytes.
    pub mtu_hole: Option<usize>,
    pub loss_percent: u64,
    /// In each direction.
    pub delay: Duration,
    /// What each host can send.
    pub bits_per_s: Option<u64>,
}

impl Faults {
    /// Drops all packets between two groups of hosts.
    pub fn between(these: &[usize], those: &[usize]) -> Faults {
        let pairs = these.iter().flat_map(|a| those.iter().flat_map(move |b| [(*a, *b), (*b, *a)]));
        Faults { dropped: pairs.collect(), ..Faults::default() }
    }

    fn drops(&self, (from, to): (usize, usize), packet: &[u8], random: &mut Random) -> bool {
        let tcp = &packet[4 * usize::from(packet[0] & 15)..];
        self.dropped.contains(&(from, to))
            || self.blocked.contains(&(from, to)) && tcp.get(2..4) == Some(&PEER_PORT.to_be_bytes())
            || self.mtu_hole.is_some_and(|host| host == from || host == to) && packet.len() > 1300
            || random.percent(self.loss_percent)
    }
}

pub struct Hosts {
    namespaces: Vec<Arc<File>>,
    faults: Arc<Mutex<Faults>>,
}

impl Hosts {
    /// Returns `None`, and says so, if this machine cannot create hosts.
    pub fn start(count: usize) -> Option<Hosts> {
        let create = |at| thread::spawn(move || create_host(at)).join().expect("no panic");
        let (namespaces, devices): (Vec<_>, Vec<_>) =
            match (0..count).map(create).collect::<io::Result<Vec<_>>>() {
                Ok(created) => created
                    .into_iter()
                    .map(|(namespace, device)| (Arc::new(namespace), device))
                    .unzip(),
                Err(error) => {
                    super::skip(&format!("root, /dev/net/tun and ip ({error})"));
                    return None;
                }
            };
        let (devices, faults) = (Arc::<[File]>::from(devices), Arc::<Mutex<Faults>>::default());
        for from in 0..count {
            let (devices, faults) = (Arc::clone(&devices), Arc::clone(&faults));
            thread::spawn(move || switch(from, &devices, &faults));
        }
        Some(Hosts { namespaces, faults })
    }

    pub fn set(&self, faults: Faults) {
        *self.faults.lock().unwrap() = faults;
    }

    /// Makes `command` run member `at` on its host, in a cluster of all hosts.
    pub fn place(&self, at: usize, command: &mut Command) {
        let url = |at: usize| format!("http://10.77.0.{}:{PEER_PORT}", at + 1);
        let all: Vec<_> =
            (0..self.namespaces.len()).map(|at| format!("m{at}={}", url(at))).collect();
        command.args(["--listen-peer-urls", &url(at), "--initial-advertise-peer-urls", &url(at)]);
        command.args(["--initial-cluster", &all.join(",")]);
        let namespace = Arc::clone(&self.namespaces[at]);
        // SAFETY: the closure makes one system call, and does not allocate.
        unsafe { command.pre_exec(move || enter(&namespace)) };
    }

    /// Forwards `port` on this machine's loopback address to the same one on a host.
    pub fn forward(&self, at: usize, port: u16) {
        let listener = TcpListener::bind(("127.0.0.1", port)).expect("a free port");
        let namespace = Arc::clone(&self.namespaces[at]);
        thread::spawn(move || {
            enter(&namespace).expect("the host exists");
            for outside in listener.incoming().flatten() {
                let Ok(inside) = TcpStream::connect(("127.0.0.1", port)) else { continue };
                let (outside, inside) = (Arc::new(outside), Arc::new(inside));
                for (from, to) in [(Arc::clone(&outside), Arc::clone(&inside)), (inside, outside)] {
                    thread::spawn(move || pump(&from, &to));
                }
            }
        });
    }
}

fn pump(mut from: &TcpStream, mut to: &TcpStream) {
    let (_, mut buffer) = (to.set_nodelay(true), vec![0; 64 << 10]);
    while let Ok(count @ 1..) = from.read(&mut buffer)
        && to.write_all(&buffer[..count]).is_ok()
    {}
    let _ = to.shutdown(Shutdown::Both);
}

fn checked(result: libc::c_int) -> io::Result<()> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

fn enter(namespace: &File) -> io::Result<()> {
    // SAFETY: the descriptor is open, and only the calling thread is affected.
    checked(unsafe { libc::setns(namespace.as_raw_fd(), libc::CLONE_NEWNET) })
}

/// Moves the calling thread into a new namespace. Returns that, and its network device.
fn create_host(at: usize) -> io::Result<(File, File)> {
    // SAFETY: only the calling thread is affected.
    checked(unsafe { libc::unshare(libc::CLONE_NEWNET) })?;
    let device = File::options().read(true).write(true).open("/dev/net/tun")?;
    // SAFETY: all zeros is a valid `ifreq`, which the call reads and updates.
    checked(unsafe {
        let mut request: libc::ifreq = std::mem::zeroed();
        request.ifr_name[0] = b'p' as libc::c_char;
        request.ifr_ifru.ifru_flags = (libc::IFF_TUN | libc::IFF_NO_PI) as libc::c_short;
        libc::ioctl(device.as_raw_fd(), libc::TUNSETIFF, &raw mut request)
    })?;
    for line in [
        "link set lo up",
        &format!("addr add 10.77.0.{}/24 dev p", at + 1),
        "link set p up txqueuelen 10000",
    ] {
        if !Command::new("ip").args(line.split(' ')).status()?.success() {
            return Err(io::Error::other(format!("ip {line} failed")));
        }
    }
    Ok((File::open("/proc/thread-self/ns/net")?, device))
}

/// Passes on the packets that host `from` sends.
fn switch(from: usize, devices: &Arc<[File]>, faults: &Mutex<Faults>) {
    let (later, delayed) = mpsc::channel::<(Instant, usize, Vec<u8>)>();
    let receivers = Arc::clone(devices);
    thread::spawn(move || {
        for (due, to, packet) in delayed {
            hold_fault(due.saturating_duration_since(Instant::now()));
            let _ = (&receivers[to]).write(&packet);
        }
    });
    let (mut buffer, mut random, mut idle_at) =
        ([0; 2048], Random::new(from as u64), Instant::now());
    while let Ok(len) = (&devices[from]).read(&mut buffer) {
        let (packet, to) = (&buffer[..len], usize::from(buffer[19]).wrapping_sub(1));
        let (faults, now) = (faults.lock().unwrap(), Instant::now());
        let is_ipv4 = packet[0] >> 4 == 4;
        if !is_ipv4
            || to >= devices.len()
            || faults.drops((from, to), packet, &mut random)
            || idle_at > now + QUEUE_TIME
        {
            continue;
        }
        let sending_ns = faults.bits_per_s.map_or(0, |rate| len as u64 * 8_000_000_000 / rate);
        idle_at = idle_at.max(now) + Duration::from_nanos(sending_ns);
        later.send((idle_at + faults.delay, to, packet.to_vec())).expect("the receiver runs");
    }
}
