//! Identifies the origin of a connection, for fairness limits.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

/// A connection's origin: an IPv4 address or an IPv6 /64 prefix. The prefix is used because a
/// client can usually pick any address in its /64. All Unix socket clients count as one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClientAddress(Option<IpAddr>);

impl From<IpAddr> for ClientAddress {
    fn from(address: IpAddr) -> ClientAddress {
        ClientAddress(Some(match address.to_canonical() {
            IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
            address => address,
        }))
    }
}

impl From<Option<SocketAddr>> for ClientAddress {
    /// `None` stands for a Unix socket.
    fn from(address: Option<SocketAddr>) -> ClientAddress {
        address.map_or(ClientAddress(None), |address| address.ip().into())
    }
}

impl fmt::Display for ClientAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(IpAddr::V4(address)) => write!(f, "{address}"),
            Some(IpAddr::V6(network)) => write!(f, "{network}/64"),
            None => f.write_str("unix"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ipv6_64_prefix_is_one_client() {
        for (address, client) in [
            ("10.0.0.1:1", "10.0.0.1"),
            ("10.0.0.2:1", "10.0.0.2"),
            ("[::ffff:10.0.0.1]:1", "10.0.0.1"),
            ("[2001:db8:0:1::7]:1", "2001:db8:0:1::/64"),
            ("[2001:db8:0:1:8000::]:2", "2001:db8:0:1::/64"),
            ("[2001:db8:0:2::7]:1", "2001:db8:0:2::/64"),
        ] {
            let address: SocketAddr = address.parse().expect("an address");
            assert_eq!(ClientAddress::from(Some(address)).to_string(), client);
        }
        assert_eq!(ClientAddress::from(None).to_string(), "unix");
    }
}
