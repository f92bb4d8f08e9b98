//! Discovers a new cluster's initial members through DNS or a discovery service (`--discovery-…`).

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::{SocketAddr, ToSocketAddrs as _};

use cored_client::{Settings, discovery};
use cored_config::discovery::{Discovery, Service};
use cored_config::{Config, Url};
use cored_net::dns;
use cored_net::tls;
use cored_proto::sizes::MESSAGE_BYTES_MAX;
use cored_store::cluster::Members;

/// A discovery error. Those that also exist in etcd use etcd's wording.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("error setting up initial cluster: {}", .0.join("\n"))]
    Dns(Vec<String>),
    /// No SRV record matches a URL that this member advertises.
    #[error("error setting up initial cluster: cannot find local etcd member {0:?} in SRV records")]
    NotInDns(String),
    /// The discovery service rejected this member.
    #[error(
        "failed to join discovery cluster ({0}). A token is valid for one cluster only: set its \
         cluster size, and generate a new token for each cluster"
    )]
    Service(#[from] discovery::Error),
    #[error(transparent)]
    Tls(#[from] tls::Error),
    #[error("failed to join discovery cluster (discovery: invalid peer URL): {0}")]
    Urls(String),
}

/// Returns `config` with `initial_cluster` set to the discovered members.
pub(super) fn find(config: &Config) -> Result<Cow<'_, Config>, Error> {
    match &config.discovery {
        Some(Discovery::Dns { domain, service_name }) => {
            in_dns(config, domain, service_name).map(Cow::Owned)
        }
        // A member that joins an existing cluster gets the membership from that cluster instead.
        Some(Discovery::Service(service)) if !config.joins => {
            in_service(config, service).map(Cow::Owned)
        }
        _ => Ok(Cow::Borrowed(config)),
    }
}

fn in_dns(config: &Config, domain: &str, service_name: &str) -> Result<Config, Error> {
    let mut cluster = BTreeMap::<String, Vec<Url>>::new();
    let mut errors = Vec::new();
    for scheme in ["https", "http"] {
        let service = dns::service("etcd-server", scheme == "https", service_name);
        let found = dns::lookup(&service, domain).map_err(|error| error.to_string());
        match found.and_then(|targets| named(config, scheme, targets)) {
            Ok(found) => {
                tracing::info!(service, domain, ?found, "got bootstrap from DNS for etcd-server");
                found
                    .into_iter()
                    .for_each(|(name, url)| cluster.entry(name).or_default().push(url));
            }
            Err(error) => {
                errors.push(format!("error querying DNS SRV records for _{service} {error}"));
            }
        }
    }
    if cluster.is_empty() {
        return Err(Error::Dns(errors));
    }
    if !cluster.contains_key(&config.name) {
        return Err(Error::NotInDns(config.name.clone()));
    }
    cluster.values_mut().for_each(|urls| urls.sort());
    Ok(Config { initial_cluster: cluster.into_iter().collect(), ..config.clone() })
}

/// Names each target: this member's name if it has an address in common with an advertised URL,
/// otherwise a number. The other members publish their real names once they run.
fn named(
    config: &Config,
    scheme: &str,
    targets: Vec<dns::Target>,
) -> Result<Vec<(String, Url)>, String> {
    let resolve = |host: &str, port| -> Result<Vec<SocketAddr>, String> {
        let found = (host, port).to_socket_addrs().map_err(|error| format!("{host}: {error}"))?;
        Ok(found.collect())
    };
    let own = config.advertise_peer_urls.iter();
    let own = own.map(|url| Ok((resolve(&url.host, url.port)?, url)));
    let own = own.collect::<Result<Vec<_>, String>>()?;
    let mut numbers = 0..;
    let mut found = Vec::new();
    let mut last = None;
    for dns::Target { host, port } in targets {
        // The target of an SRV record is an absolute name.
        let addresses = match dns::resolve(&format!("{host}.:{port}")) {
            Ok(addresses) => addresses,
            Err(error) => {
                last = Some(format!("{host}: {error}"));
                continue;
            }
        };
        let url = Url::parse_all(&[format!("{scheme}://{host}:{port}")]);
        let Some(url) = url.and_then(|mut urls| urls.pop()) else { continue };
        match own.iter().find(|(own, _)| own.iter().any(|it| addresses.contains(it))) {
            Some((_, own)) if own.scheme != url.scheme => {
                last = Some(format!(
                    "bootstrap at {url} has scheme mismatch with expected peer {own}"
                ));
            }
            Some(_) => found.push((config.name.clone(), url)),
            None => found.push((numbers.next().unwrap_or(0).to_string(), url)),
        }
    }
    match last {
        Some(error) if found.is_empty() => Err(error),
        _ => Ok(found),
    }
}

fn in_service(config: &Config, service: &Service) -> Result<Config, Error> {
    // As in etcd, the discovery token replaces --initial-cluster-token.
    let mut found = Config { cluster_token: service.token.clone(), ..config.clone() };
    let urls = config.advertise_peer_urls.iter().map(Url::to_string).collect::<Vec<_>>();
    let alone =
        Members::first(&[(config.name.clone(), urls.clone())], &service.token, &config.name);
    let id = alone.expect("it is the only one").own_id;
    let own = urls.iter().map(|url| format!("{}={url}", config.name)).collect::<Vec<_>>().join(",");
    let members = discovery::join(checked_settings(service)?, &service.token, id, &own)?;
    tracing::info!(members, "discovery joined cluster successfully");
    found.initial_cluster =
        Config::parse_cluster(&members).map_err(|error| Error::Urls(error.to_string()))?;
    Ok(found)
}

/// Like [`settings`], but reports invalid TLS files now, and not with each connection.
pub(crate) fn checked_settings(service: &Service) -> Result<Settings, tls::Error> {
    let settings = settings(service);
    if let Some(files) = &settings.tls {
        files.read()?;
    }
    Ok(settings)
}

pub(crate) fn settings(service: &Service) -> Settings {
    let needs_tls = service.is_secure
        || service.endpoints.iter().any(|endpoint| endpoint.starts_with("https://"));
    let files = tls::Files {
        trusted_ca_file: service.trusted_ca_file.clone(),
        skips_verification: service.skips_verification,
        pair: service.pair.clone(),
    };
    Settings {
        endpoints: service.endpoints.clone(),
        tls: needs_tls.then_some(files),
        tls_by_default: service.is_secure,
        credentials: service.user.clone(),
        dial_timeout: service.dial_timeout,
        command_timeout: service.request_timeout,
        keepalive: service.keepalive,
        send_bytes_max: MESSAGE_BYTES_MAX,
        receive_bytes_max: MESSAGE_BYTES_MAX,
        ..Settings::default()
    }
}
