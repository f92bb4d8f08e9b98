//! Collects the origins and the host names that the HTTP routes serve.

use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::net::IpAddr;
use std::sync::LazyLock;

use cored_config::{Config, Url};
use cored_frontend::Access;

/// A machine's own names come first in `/etc/hosts`. A list of blocked sites can follow, with millions.
const HOSTS_LINES_MAX: usize = 1000;

/// This machine's host name, and its names for loopback addresses. They are read at startup.
static MACHINE_NAMES: LazyLock<Vec<String>> = LazyLock::new(|| {
    let name = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let short_name = name.split('.').next().unwrap_or_default().to_owned();
    let mut names = vec![name, short_name];
    // A container may have no such file.
    if let Ok(file) = File::open("/etc/hosts") {
        for line in BufReader::new(file).split(b'\n').map_while(Result::ok).take(HOSTS_LINES_MAX) {
            names.extend(loopback_names(&String::from_utf8_lossy(&line)));
        }
    }
    names
});

pub(crate) fn of(config: &Config) -> Access {
    let mut own_hosts = MACHINE_NAMES.clone();
    // The listen URLs add nothing, because their hosts are addresses or `localhost`.
    let urls = config.advertise_client_urls.iter().chain(&config.advertise_peer_urls);
    own_hosts.extend(urls.map(|url| url.host.clone()));
    // With --listen-client-http-urls, the other client URLs serve only gRPC.
    let http_urls = if config.listen_client_http_urls.is_empty() {
        &config.listen_client_urls
    } else {
        &config.listen_client_http_urls
    };
    Access {
        origins: config.cors.clone(),
        hosts: config.host_whitelist.clone(),
        checks_hosts_with_tls: !config.host_whitelist.is_empty()
            && http_urls.iter().all(Url::is_secure),
        own_hosts,
        no_gateway: !config.has_gateway,
    }
}

/// The names in a line of `/etc/hosts`, if its address is a loopback address. A local browser does not
/// ask DNS for them, so it cannot load a website under one of them.
fn loopback_names(line: &str) -> Vec<String> {
    let mut words = line.split('#').next().unwrap_or_default().split_whitespace();
    match words.next().map(str::parse::<IpAddr>) {
        Some(Ok(address)) if address.is_loopback() => words.map(str::to_owned).collect(),
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::loopback_names;

    #[test]
    fn only_names_of_loopback_addresses_are_the_machines_own() {
        assert_eq!(loopback_names("127.0.1.1\ta.example a # b"), ["a.example", "a"]);
        assert_eq!(loopback_names("::1 ip6-loopback"), ["ip6-loopback"]);
        for line in ["", "# 127.0.0.1 a", "10.0.0.1 a"] {
            assert!(loopback_names(line).is_empty(), "{line}");
        }
    }
}
