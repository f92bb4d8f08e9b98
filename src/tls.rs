//! Builds the TLS settings from the flags, and generates the certificates that they ask for.

use std::path::PathBuf;

use cored_config::tls::{CertificateFilter, Tls};
use cored_config::{Config, Url};
use cored_net::tls::{self, Server};

use crate::failure::Failure;

/// Builds the peer TLS settings. With `--peer-auto-tls` the member generates a self-signed
/// certificate on first startup, and verifies none.
pub(crate) fn for_peers(config: &Config) -> Result<Tls, Failure> {
    let given = config.peer_tls.clone();
    let mut tls = if given.auto {
        let hosts: Vec<_> = config.listen_peer_urls.iter().map(|url| url.host.clone()).collect();
        let directory = config.data_dir.join("fixtures/peer");
        let pair = Some(tls::make_self_signed(&directory, &hosts, given.auto_years)?);
        let Tls { auto, auto_years, min, max, cipher_suites, .. } = given;
        Tls { pair, auto, auto_years, min, max, cipher_suites, ..Tls::default() }
    } else {
        given
    };
    if config.listen_peer_urls.iter().any(Url::is_secure) {
        // Read the files now so that invalid ones fail at startup. They are re-read for each
        // connection.
        tls::member(&tls)?;
        tls.admits_only_servers = could_admit_clients(config)?;
    }
    Ok(tls)
}

/// Whether only its use tells a member's certificate from a client's: they have the same CA, and no names
/// are listed. A member dials with its server certificate, unless the flags give it a second one.
fn could_admit_clients(config: &Config) -> Result<bool, Failure> {
    let Tls { trusted_ca_file, allowed, client_pair, .. } = &config.peer_tls;
    let (Some(peers), Some(clients)) = (trusted_ca_file, &config.client_tls.trusted_ca_file) else {
        return Ok(false);
    };
    if *allowed != CertificateFilter::All || client_pair.is_some() {
        return Ok(false);
    }
    Ok(tls::share_authority(peers, clients)?)
}

/// Validates the configured certificates without writing anything. Must run before an etcd
/// directory is converted: otherwise a key that only etcd accepts would leave a directory that
/// neither server can start from.
pub(crate) fn check_certificates(config: &Config) -> Result<(), Failure> {
    if config.client_tls.pair.is_some() {
        for_clients(config)?;
    }
    if config.peer_tls.pair.is_some() && config.listen_peer_urls.iter().any(Url::is_secure) {
        Server::open(for_peers(config)?)?;
    } else if config.peer_tls.trusted_ca_file.is_some() {
        // The member dials with these files while its cluster switches to TLS.
        tls::member(&config.peer_tls)?;
    }
    Ok(())
}

/// Fails if this member would found a cluster without peer TLS, although it has a CA for peers. The flags
/// alone cannot tell, because the members of a running cluster have the same ones while it switches to TLS.
pub(crate) fn check_new_cluster(config: &Config) -> Result<(), Failure> {
    let dialed = config.initial_cluster.iter().flat_map(|(_, urls)| urls);
    let has_tls = config.listen_peer_urls.iter().chain(dialed).any(Url::is_secure);
    let is_new = !config.joins && !config.member_dir().exists();
    if config.peer_tls.trusted_ca_file.is_some() && !has_tls && is_new {
        return Err(Failure::UnusedPeerAuthority);
    }
    Ok(())
}

/// The directory of the `--auto-tls` certificate, as in etcd.
pub(crate) fn own_certificates(config: &Config) -> PathBuf {
    config.data_dir.join("fixtures/client")
}

/// Builds the client listeners' TLS settings, or `None` if none uses TLS. With `--auto-tls` the
/// certificate is generated on first startup.
pub(crate) fn for_clients(config: &Config) -> Result<Option<Server>, Failure> {
    let urls = || client_urls(config);
    if !urls().any(Url::is_secure) {
        return Ok(None);
    }
    let mut tls = config.client_tls.clone();
    if tls.pair.is_none() {
        let hosts =
            urls().filter(|url| !url.is_local()).map(|url| url.host.clone()).collect::<Vec<_>>();
        tls.pair = Some(tls::make_self_signed(&own_certificates(config), &hosts, tls.auto_years)?);
    }
    Ok(Some(Server::open(tls)?))
}

/// The same for probes during startup. A generated certificate would need the data directory.
pub(crate) fn for_probes(config: &Config) -> Result<Option<Server>, Failure> {
    if config.client_tls.pair.is_none() || !client_urls(config).any(Url::is_secure) {
        return Ok(None);
    }
    Ok(Some(Server::open_for_http1(config.client_tls.clone())?))
}

fn client_urls(config: &Config) -> impl Iterator<Item = &Url> {
    let lists =
        [&config.listen_client_urls, &config.listen_client_http_urls, &config.listen_metrics_urls];
    lists.into_iter().flatten()
}
