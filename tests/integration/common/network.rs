//! Network fault injection between cluster members, without root. A small TCP proxy sits in front
//! of each member's peer port, and members advertise the proxy ports, so all peer traffic passes
//! through them. Each direction between two members has its own state.
//!
//! The proxy identifies the connecting member from the first bytes: cored's hello, or etcd's
//! `X-Server-From` header. All threads run until the process exits.

use std::collections::HashMap;
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Condvar, Mutex};
use std::thread;
use std::time::Duration;

use super::wait::hold_fault;

/// The state of one direction of the link between two members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkState {
    Open,
    /// Bytes are delayed by this much.
    Slow(Duration),
    /// Bytes are held until the link reopens. Neither side notices.
    Frozen,
    /// Bytes are silently dropped. When the link reopens, connections that lost bytes are closed.
    Lost,
    /// Existing connections are closed, and new ones are closed immediately.
    Closed,
}

/// The proxies of a cluster. Members are identified by their index in the cluster.
#[derive(Clone, Default)]
pub struct Network(Arc<Shared>);

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    /// Number of proxies.
    members: usize,
    /// The member IDs, by index.
    ids: Vec<u64>,
    /// All links that are not open, by sender and receiver.
    links: HashMap<(usize, usize), LinkState>,
    connections: Vec<Arc<Connection>>,
}

struct Connection {
    /// The ID of the connecting member, and the index of the accepting member.
    from: u64,
    to: usize,
    sockets: [TcpStream; 2],
    /// Whether bytes were dropped in each direction. Index 0 is from the connecting member.
    lost: [AtomicBool; 2],
    is_closed: AtomicBool,
}

impl Network {
    /// Starts a proxy for the next member, which listens on `port`. Returns the proxy's port.
    pub fn before(&self, port: u16) -> u16 {
        let listener = TcpListener::bind(("127.0.0.1", 0)).expect("a free port");
        let own = listener.local_addr().expect("an address").port();
        let mut state = self.0.state.lock().unwrap();
        let member = state.members;
        state.members += 1;
        drop(state);
        let network = self.clone();
        thread::spawn(move || {
            for socket in listener.incoming().flatten() {
                let network = network.clone();
                // Errors are ignored: a connection that closes before its hello affects nothing
                // else.
                thread::spawn(move || network.connect(socket, member, port));
            }
        });
        own
    }

    /// Sets the member IDs. Until then, all links are open.
    pub fn set_ids(&self, ids: Vec<u64>) {
        self.0.state.lock().unwrap().ids = ids;
    }

    /// Changes what happens to the bytes that member `from` sends to member `to`.
    pub fn set(&self, from: usize, to: usize, way: LinkState) {
        self.change(|links| links.extend([((from, to), way)]));
    }

    /// Changes both directions between these members and all others.
    pub fn separate(&self, members: &[usize], way: LinkState) {
        let count = self.0.state.lock().unwrap().members;
        self.change(|links| {
            for from in members {
                for to in (0..count).filter(|to| !members.contains(to)) {
                    links.extend([((*from, to), way), ((to, *from), way)]);
                }
            }
        });
    }

    /// Opens all links.
    pub fn heal(&self) {
        self.change(HashMap::clear);
    }

    fn change(&self, change: impl FnOnce(&mut HashMap<(usize, usize), LinkState>)) {
        let mut state = self.0.state.lock().unwrap();
        change(&mut state.links);
        for connection in &state.connections {
            let must_close = |direction: usize| match state.way(connection, direction) {
                LinkState::Closed => true,
                LinkState::Lost => false,
                _ => connection.lost[direction].load(SeqCst),
            };
            if must_close(0) || must_close(1) {
                connection.end();
            }
        }
        self.0.changed.notify_all();
    }

    fn connect(&self, mut near: TcpStream, to: usize, port: u16) -> io::Result<()> {
        let mut head = vec![0; 4096];
        let count = near.read(&mut head)?;
        head.truncate(count);
        let far = TcpStream::connect(("127.0.0.1", port))?;
        near.set_nodelay(true)?;
        far.set_nodelay(true)?;
        let connection = Arc::new(Connection {
            from: sender(&head).unwrap_or_default(),
            to,
            sockets: [near, far],
            lost: Default::default(),
            is_closed: AtomicBool::new(false),
        });
        self.0.state.lock().unwrap().connections.push(Arc::clone(&connection));
        let (network, back) = (self.clone(), Arc::clone(&connection));
        thread::spawn(move || network.forward(&back, 1, Vec::new()));
        self.forward(&connection, 0, head);
        Ok(())
    }

    /// Forwards one direction until the connection closes.
    fn forward(&self, connection: &Arc<Connection>, direction: usize, mut bytes: Vec<u8>) {
        let mut from = &connection.sockets[direction];
        let mut to = &connection.sockets[1 - direction];
        let mut is_open = true;
        while is_open {
            if bytes.is_empty() {
                bytes.resize(64 << 10, 0);
                let count = from.read(&mut bytes).unwrap_or(0);
                bytes.truncate(count);
            }
            // Empty `bytes` mean EOF. It is delayed like data, but a lossy link holds it back
            // instead of dropping it.
            let arrives = self.pass(connection, direction, bytes.is_empty());
            is_open = !bytes.is_empty() && (!arrives || to.write_all(&bytes).is_ok());
            bytes.clear();
        }
        connection.end();
        let mut state = self.0.state.lock().unwrap();
        state.connections.retain(|other| !Arc::ptr_eq(other, connection));
        self.0.changed.notify_all();
    }

    /// Blocks until the link lets the next bytes through. Returns `false` if they are dropped.
    fn pass(&self, connection: &Connection, direction: usize, is_end: bool) -> bool {
        let mut state = self.0.state.lock().unwrap();
        loop {
            match state.way(connection, direction) {
                _ if connection.is_closed.load(SeqCst) => return false,
                LinkState::Lost if is_end => state = self.0.changed.wait(state).unwrap(),
                LinkState::Open => return true,
                LinkState::Slow(by) => {
                    drop(state);
                    hold_fault(by);
                    return true;
                }
                LinkState::Frozen => state = self.0.changed.wait(state).unwrap(),
                LinkState::Lost => {
                    connection.lost[direction].store(true, SeqCst);
                    return false;
                }
                LinkState::Closed => {
                    connection.end();
                    return false;
                }
            }
        }
    }
}

impl State {
    fn way(&self, connection: &Connection, direction: usize) -> LinkState {
        let Some(from) = self.ids.iter().position(|id| *id == connection.from) else {
            return LinkState::Open;
        };
        let directions = [(from, connection.to), (connection.to, from)];
        self.links.get(&directions[direction]).copied().unwrap_or(LinkState::Open)
    }
}

impl Connection {
    fn end(&self) {
        self.is_closed.store(true, SeqCst);
        for socket in &self.sockets {
            // Fails if the other side has closed it.
            let _ = socket.shutdown(Shutdown::Both);
        }
    }
}

/// The ID of the member that opens a connection with these bytes.
fn sender(head: &[u8]) -> Option<u64> {
    if head.starts_with(b"coredp2p") {
        return Some(u64::from_le_bytes(head.get(24..32)?.try_into().expect("eight bytes")));
    }
    let head = String::from_utf8_lossy(head);
    let id = head.lines().find_map(|line| line.strip_prefix("X-Server-From: "))?;
    u64::from_str_radix(id.trim(), 16).ok()
}
