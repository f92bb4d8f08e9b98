//! Finds the process that listens on a port, to explain "address already in use". It reads /proc,
//! where only root can see other users' processes.

use procfs::net::{TcpNetEntry, TcpState, tcp, tcp6};
use procfs::process::{FDTarget, Process, all_processes};

/// The process that listens on `port`, such as `process 4242 (etcd)`; `None` if it is not visible.
pub(crate) fn holder(port: u16) -> Option<String> {
    let table: Vec<_> = [tcp(), tcp6()].into_iter().flatten().flatten().collect();
    let sockets = listening(&table, port);
    let is_holder = |process: &Process| {
        process.fd().is_ok_and(|files| files.flatten().any(|file| sockets.contains(&file.target)))
    };
    let process = all_processes().ok()?.flatten().find(is_holder)?;
    let name = process.stat().map(|stat| stat.comm).unwrap_or_default();
    Some(format!("process {} ({name})", process.pid))
}

fn listening(table: &[TcpNetEntry], port: u16) -> Vec<FDTarget> {
    let on_port = table.iter().filter(|socket| socket.local_address.port() == port);
    let listening = on_port.filter(|socket| socket.state == TcpState::Listen);
    listening.map(|socket| FDTarget::Socket(socket.inode)).collect()
}

#[cfg(test)]
mod tests {
    use procfs::net::TcpNetEntries;
    use procfs::{FromReadSI as _, current_system_info};

    use super::*;

    #[test]
    fn only_listening_sockets_on_the_port_match() {
        let table = "\
  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 0100007F:094B 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 71 1 0
   1: 0100007F:094B 0100007F:9C40 01 00000000:00000000 00:00000000 00000000     0        0 72 1 0
   2: 00000000:094C 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 73 1 0
";
        let table =
            TcpNetEntries::from_read(table.as_bytes(), current_system_info()).expect("valid").0;
        assert_eq!(listening(&table, 2379), [FDTarget::Socket(71)]);
        assert_eq!(listening(&table, 2380), [FDTarget::Socket(73)]);
    }
}
