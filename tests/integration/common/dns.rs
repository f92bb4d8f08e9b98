//! A minimal DNS server for SRV discovery tests.

use std::net::{SocketAddr, UdpSocket};

use simple_dns::rdata::{RData, SRV};
use simple_dns::{CLASS, Name, Packet, PacketFlag, RCODE, ResourceRecord};

/// Starts a nameserver with SRV records that map service names to local ports. It runs until the
/// test process exits.
pub fn nameserver(services: Vec<(&'static str, Vec<u16>)>) -> SocketAddr {
    let socket = UdpSocket::bind("127.0.0.1:0").expect("a free port");
    let address = socket.local_addr().expect("an address");
    std::thread::spawn(move || {
        let mut query = [0; 512];
        while let Ok((len, from)) = socket.recv_from(&mut query) {
            let query = Packet::parse(&query[..len]).expect("a query");
            let queried = &query.questions[0].qname;
            let mut reply = Packet::new_reply(query.id());
            reply.set_flags(PacketFlag::RESPONSE);
            match services.iter().find(|(name, _)| *name == queried.to_string()) {
                Some((_, ports)) => reply.answers.extend(ports.iter().map(|&port| {
                    let target = Name::new_unchecked("localhost");
                    let data = RData::SRV(SRV { priority: 1, weight: 1, port, target });
                    ResourceRecord::new(queried.clone(), CLASS::IN, 1, data)
                })),
                None => *reply.rcode_mut() = RCODE::NameError,
            }
            let reply = reply.build_bytes_vec().expect("a packet");
            socket.send_to(&reply, from).expect("sent");
        }
    });
    address
}
