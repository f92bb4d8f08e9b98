//! Turns the endpoint and certificate flags into endpoints.

use std::path::PathBuf;

use clap::Args;
use cored_client::{Endpoint, Error};
use cored_config::tls::Pair;
use cored_net::tls;

/// Certificates for endpoints that begin with `https://`.
#[derive(Args, Clone, Debug, Default)]
pub struct Certificates {
    /// Certificates that sign those of servers, for endpoints with https://
    #[arg(long, env = "ETCDCTL_CACERT")]
    pub cacert: Option<PathBuf>,

    /// Certificate that identifies this client
    #[arg(long, env = "ETCDCTL_CERT", requires = "key")]
    pub cert: Option<PathBuf>,

    /// Key of --cert
    #[arg(long, env = "ETCDCTL_KEY", requires = "cert")]
    pub key: Option<PathBuf>,
}

impl Certificates {
    /// Parses the endpoints, and loads the certificates if any endpoint uses TLS. The error is a
    /// message for the user.
    pub fn endpoints(&self, texts: &[String]) -> Result<Vec<Endpoint>, String> {
        let uses_tls = |text: &String| text.starts_with("https://");
        let config = if texts.iter().any(uses_tls) {
            Some(self.files().read().map_err(|error| error.to_string())?)
        } else {
            None
        };
        let parse = |text: &String| {
            let config = if uses_tls(text) { config.clone() } else { None };
            let endpoint = Endpoint::new(text, config)?;
            if uses_tls(text) {
                endpoint.tls_name()?;
            }
            Ok(endpoint)
        };
        texts.iter().map(parse).collect::<Result<_, Error>>().map_err(|error| error.to_string())
    }

    fn files(&self) -> tls::Files {
        let pair = self.cert.clone().zip(self.key.clone());
        tls::Files {
            trusted_ca_file: self.cacert.clone(),
            skips_verification: false,
            pair: pair.map(|(cert_file, key_file)| Pair { cert_file, key_file }),
        }
    }
}
