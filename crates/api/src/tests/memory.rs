//! Memory budgets for tests.

use std::time::Duration;

use crate::shares::response_memory::{Account, Memory};
use crate::shares::{MemberShares, Pools, Shares};

/// A core's memory, whose connections all come from different addresses.
pub struct TestMemory(pub Memory, std::cell::Cell<u32>);

impl TestMemory {
    pub fn new(response_bytes: usize, timeout: Duration) -> TestMemory {
        let sizes =
            Pools { responses: response_bytes, requests: 256 << 20, connections: 256 << 20 };
        let shares = Shares::new(MemberShares::new(sizes, 1));
        TestMemory(Memory::new(shares, timeout, Duration::MAX), 0.into())
    }

    pub fn account(&self) -> Account {
        let host = std::net::Ipv4Addr::from_bits(self.1.replace(self.1.get() + 1));
        self.0.account(Some((host, 1).into()))
    }
}
