//! Finds the process that listens on a port, to explain "address already in use". It reads /proc,
//! where only root can see other users' processes.

use std::fs;
use std::path::Path;

/// The state LISTEN in /proc/net/tcp.
const LISTEN: &str = "0A";

/// The process that listens on `port`, such as `process 4242 (etcd)`; `None` if it is not visible.
pub(super) fn holder(port: u16) -> Option<String> {
    let tables = ["/proc/net/tcp", "/proc/net/tcp6"].map(fs::read_to_string);
    let sockets: Vec<String> =
        tables.iter().flatten().flat_map(|table| listening(table, port)).collect();
    let processes = fs::read_dir("/proc").ok()?.flatten();
    let mut holders = processes.filter(|process| has_one_of(&process.path(), &sockets));
    let process = holders.next()?;
    let name = fs::read_to_string(process.path().join("comm")).unwrap_or_default();
    Some(format!("process {} ({})", process.file_name().to_string_lossy(), name.trim()))
}

/// The sockets that listen on `port`, in the form of the links in /proc/PID/fd.
fn listening(table: &str, port: u16) -> Vec<String> {
    let port = format!(":{port:04X}");
    let socket = |line: &str| {
        let fields: Vec<&str> = line.split_ascii_whitespace().collect();
        let [_, local, _, state, _, _, _, _, _, inode, ..] = fields[..] else { return None };
        (local.ends_with(&port) && state == LISTEN).then(|| format!("socket:[{inode}]"))
    };
    table.lines().filter_map(socket).collect()
}

fn has_one_of(process: &Path, sockets: &[String]) -> bool {
    let Ok(files) = fs::read_dir(process.join("fd")) else { return false };
    let mut links = files.flatten().filter_map(|file| fs::read_link(file.path()).ok());
    links.any(|link| sockets.iter().any(|socket| link.as_os_str() == socket.as_str()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listening_sockets_on_the_port_match() {
        let table = "\
  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 0100007F:094B 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 71 1 0
   1: 0100007F:094B 0100007F:9C40 01 00000000:00000000 00:00000000 00000000     0        0 72 1 0
   2: 00000000:094C 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 73 1 0
";
        assert_eq!(listening(table, 2379), ["socket:[71]"]);
        assert_eq!(listening(table, 2380), ["socket:[73]"]);
    }
}
