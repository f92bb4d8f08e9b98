//! An address whose owner can change between any two connections.

use std::io;
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, Weak};
use std::thread;

/// A port that forwards each connection to one of its targets. It closes when it is dropped.
pub struct Relay {
    pub port: u16,
    state: Arc<Mutex<State>>,
}

struct State {
    /// The ports that get new connections, in turn.
    targets: Vec<u16>,
    /// Both sockets of each connection.
    connections: Vec<Weak<[TcpStream; 2]>>,
}

impl Relay {
    pub fn to(target: u16) -> Relay {
        let listener = TcpListener::bind(("127.0.0.1", 0)).expect("a free port");
        let port = listener.local_addr().expect("an address").port();
        let state = Arc::new(Mutex::new(State { targets: vec![target], connections: Vec::new() }));
        let shared = Arc::downgrade(&state);
        thread::spawn(move || {
            for socket in listener.incoming().flatten() {
                let Some(state) = shared.upgrade() else { return };
                // If the target is down, the connection is closed.
                let _ = state.lock().unwrap().connect(socket);
            }
        });
        Relay { port, state }
    }

    pub fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    /// Open connections keep their targets.
    pub fn point_to(&self, targets: &[u16]) {
        self.state.lock().unwrap().targets = targets.to_vec();
    }

    pub fn open_connections(&self) -> usize {
        self.state.lock().unwrap().connections.iter().filter(|it| it.strong_count() > 0).count()
    }

    pub fn close_connections(&self) {
        for sockets in self.state.lock().unwrap().connections.iter().filter_map(Weak::upgrade) {
            close(&sockets);
        }
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.close_connections();
        self.state = Arc::new(Mutex::new(State { targets: Vec::new(), connections: Vec::new() }));
        // Wakes the thread, which then finds that its state is gone.
        let _ = TcpStream::connect(("127.0.0.1", self.port));
    }
}

impl State {
    fn connect(&mut self, near: TcpStream) -> io::Result<()> {
        let target = self.targets[0];
        self.targets.rotate_left(1);
        let sockets = Arc::new([near, TcpStream::connect(("127.0.0.1", target))?]);
        self.connections.retain(|it| it.strong_count() > 0);
        self.connections.push(Arc::downgrade(&sockets));
        for from in 0..2 {
            sockets[from].set_nodelay(true)?;
            let sockets = Arc::clone(&sockets);
            thread::spawn(move || {
                let _ = io::copy(&mut &sockets[from], &mut &sockets[1 - from]);
                close(&sockets);
            });
        }
        Ok(())
    }
}

fn close(sockets: &[TcpStream; 2]) {
    for socket in sockets {
        // It may be closed already.
        let _ = socket.shutdown(Shutdown::Both);
    }
}
