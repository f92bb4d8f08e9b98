//! The startup banner on a terminal: version, URLs, data directory, and a command to try.

use std::fmt::Write as _;

use cored_config::{Config, ETCD_VERSION, Url, VERSION};
use cored_disk::disk_reserve::RESERVE;
use cored_disk::files::disk_bytes;

use crate::shared::IoMethods;
use crate::tls;

/// Returns the banner, which is printed when the member starts serving.
pub(super) fn text(config: &Config, io: IoMethods) -> String {
    let urls: Vec<String> = config.listen_client_urls.iter().map(Url::to_string).collect();
    let url = urls.first().map_or("", String::as_str);
    let data_dir = &config.member_dir();
    let reserve = disk_bytes(&data_dir.join(RESERVE));
    let mut data = disk_bytes(data_dir).saturating_sub(reserve);
    if !config.wal_dir.starts_with(data_dir) {
        data += disk_bytes(&config.wal_dir);
    }
    let mut text =
        format!("cored {VERSION}, a key-value store that speaks the etcd {ETCD_VERSION} API\n\n");
    let mut line = |name: &str, value: &str| writeln!(text, "  {name:<9} {value}").expect("memory");
    line("clients", &urls.join(", "));
    let http_urls = match &config.listen_client_http_urls[..] {
        [] => &config.listen_client_urls[..],
        urls => urls,
    };
    if let Some(url) = http_urls.iter().find(|url| !url.is_local()) {
        line("web UI", &url.to_string());
    }
    let reserve = match reserve {
        0 => String::new(),
        bytes => format!(", and {} kept free for a full disk", size(bytes)),
    };
    line("data", &format!("{}, {} on the disk{reserve}", config.data_dir.display(), size(data)));
    let quota = match u64::try_from(config.quota_bytes) {
        Ok(bytes) => format!("{} of keys, values and their history", size(bytes)),
        Err(_) => "none".to_owned(),
    };
    line("quota", &quota);
    let (_, logs) = io.names();
    line("writes", &format!("are on the disk, by {logs}, before they are acknowledged"));
    let endpoint =
        if url == "http://localhost:2379" { String::new() } else { format!(" --endpoints {url}") };
    let certificates = certificates(config);
    line("try", &format!("coredctl{endpoint}{certificates} put greeting hello"));
    text.push_str("\nready to serve client requests; Ctrl-C stops it\n");
    text
}

/// The TLS flags that `coredctl` needs for the first client URL.
fn certificates(config: &Config) -> String {
    if !config.listen_client_urls.first().is_some_and(Url::is_secure) {
        return String::new();
    }
    let mut flags = match config.client_tls.pair {
        Some(_) => " --cacert CA.crt".to_owned(),
        None => {
            format!(" --cacert {}", tls::own_certificates(config).join("cert.pem").display())
        }
    };
    if config.client_tls.requires_certificate() {
        flags.push_str(" --cert CLIENT.crt --key CLIENT.key");
    }
    flags
}

/// Formats a size with a unit, such as `1.5 GiB`.
fn size(bytes: u64) -> String {
    let units = [("GiB", 30), ("MiB", 20), ("KiB", 10)];
    match units.iter().find(|(_, bits)| bytes >> bits > 0) {
        Some((unit, bits)) => {
            let number = format!("{:.1}", bytes as f64 / f64::from(1 << bits));
            format!("{} {unit}", number.trim_end_matches(".0"))
        }
        None => format!("{bytes} bytes"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_use_the_largest_unit_that_fits() {
        let sizes = [0, 1023, 1536, 64 << 20, 2 << 30].map(size);
        assert_eq!(sizes, ["0 bytes", "1023 bytes", "1.5 KiB", "64 MiB", "2 GiB"]);
    }
}
