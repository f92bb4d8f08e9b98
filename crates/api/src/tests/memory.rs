//! Memory budgets for tests.

use std::cell::Cell;
use std::task::{Context, Waker};
use std::time::Duration;

use crate::shares::memory::{Account, Memory};
use crate::shares::{Charge, MemberShares, Pools, Shares};

pub const CONNECTIONS_BYTES: usize = 256 << 20;

/// A core's memory, whose connections all come from different addresses.
pub struct TestMemory {
    pub memory: Memory,
    next_host: Cell<u32>,
    /// While it exists, no connection has memory to spare, so responses stay in the pool.
    pub others: Option<Charge>,
}

impl TestMemory {
    pub fn new(responses: usize, timeout: Duration) -> TestMemory {
        let local = responses / 8;
        let sizes = Pools { responses, local, requests: 256 << 20, connections: CONNECTIONS_BYTES };
        let shares = Shares::new(MemberShares::new(sizes, 1));
        let mut others = shares.connect(None).accounts.connections.charge();
        others.set(CONNECTIONS_BYTES / 4 * 3);
        TestMemory {
            memory: Memory::new(shares, timeout),
            next_host: 0.into(),
            others: Some(others),
        }
    }

    pub fn account(&self) -> Account {
        let host = std::net::Ipv4Addr::from_bits(self.next_host.replace(self.next_host.get() + 1));
        let account = self.memory.account(Some((host, 1).into()));
        if self.others.is_some() {
            let connections = &account.share().expect("it is limited").accounts.connections;
            connections.change(0, connections.spare());
        }
        account
    }

    /// Does what the frontend's task does after each release.
    pub fn serve(&self) {
        self.memory.serve(Waker::noop());
    }

    /// With a timeout of zero, whether the connection is closed if it makes no more progress.
    pub fn closes(&self, account: &Account) -> bool {
        for _ in 0..3 {
            self.serve();
        }
        account.poll_stalled(&Context::from_waker(Waker::noop())).is_ready()
    }
}
