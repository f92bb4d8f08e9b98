//! The flags that say which cluster a tool talks to and as whom, and their `ETCDCTL_…` environment
//! variables. A flag takes precedence over its variable, and an empty variable counts as unset.
//!
//! `coredctl` and the load generator share them, so that the same environment never sends the two
//! tools to different clusters.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::Args;
use cored_config::go;
use cored_config::tls::Pair;
use cored_net::dns;
use cored_net::tls::{self, Files};

use super::{Credentials, Settings, requires_tls};

/// Why the flags name no cluster. The texts match etcdctl's.
#[derive(Debug, thiserror::Error)]
pub enum FlagError {
    /// A flag or a variable is invalid, or names a file that cannot be read.
    #[error("{0}")]
    Invalid(String),
    /// Neither kind of SRV record could be looked up.
    #[error("{0}")]
    Lookup(String),
}

impl FlagError {
    /// The error for a path or a name with a control character.
    pub fn control_character(text: &str) -> FlagError {
        FlagError::Invalid(format!(
            "{text:?} has a control character. If it comes from a file with CRLF line endings, \
             convert that file"
        ))
    }
}

/// The endpoints, certificates and credentials.
#[derive(Args, Clone, Debug)]
pub struct ConnectionFlags {
    /// Members to connect to [default: 127.0.0.1:2379].
    #[arg(long, global = true, value_delimiter = ',', value_name = "HOST:PORT,…")]
    endpoints: Vec<String>,
    /// CA bundle for verifying the server [default: the system's].
    #[arg(long, global = true, value_name = "FILE")]
    cacert: Option<OsString>,
    /// Client certificate.
    #[arg(long, global = true, value_name = "FILE")]
    cert: Option<OsString>,
    /// Private key for --cert.
    #[arg(long, global = true, value_name = "FILE")]
    key: Option<OsString>,
    /// Do not verify the server's certificate.
    #[arg(long, global = true, hide_short_help = true)]
    insecure_skip_tls_verify: bool,
    /// Set to false to use TLS for endpoints without http:// or https://.
    #[arg(long, global = true, hide_short_help = true, value_parser = go::parse_bool,
        num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    insecure_transport: Option<bool>,
    /// User to authenticate as. coredctl prompts for the password if it is omitted.
    #[arg(long, global = true, value_name = "NAME[:PASSWORD]")]
    user: Option<String>,
    /// Password for --user.
    #[arg(long, global = true)]
    password: Option<String>,
    /// JSON Web Token to use instead of --user.
    #[arg(long, global = true, hide_short_help = true, value_name = "TOKEN")]
    auth_jwt_token: Option<String>,
    /// Domain whose SRV records list the members, instead of --endpoints.
    #[arg(short = 'd', long, global = true, hide_short_help = true, value_name = "DOMAIN")]
    discovery_srv: Option<String>,
    /// Suffix for the SRV record names: _etcd-client-NAME._tcp.DOMAIN.
    #[arg(long, global = true, hide_short_help = true, value_name = "NAME")]
    discovery_srv_name: Option<String>,
    /// Set to false to use only TLS members from --discovery-srv, with certificates for DOMAIN.
    #[arg(long, global = true, hide_short_help = true, value_parser = go::parse_bool, num_args = 0..=1,
        require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    insecure_discovery: Option<bool>,
}

impl ConnectionFlags {
    /// Resolves the flags and their variables. The caller sets the result's timeouts and sizes.
    /// `ask_password` is called if a user is named without a password.
    pub fn settings<E: From<FlagError>>(
        &self,
        ask_password: impl FnOnce() -> Result<String, E>,
    ) -> Result<Settings, E> {
        let mut domain = self.discovery_srv.clone();
        // Both flags name the cluster, so either one takes precedence over both variables.
        if domain.is_none() && self.endpoints.is_empty() {
            domain = variable("discovery-srv");
        }
        let domain = domain.filter(|domain| !domain.is_empty());
        let insecure = given(self.insecure_discovery, "insecure-discovery", go::parse_bool)?;
        let insecure = insecure.unwrap_or(true);
        let mut endpoints = match &domain {
            Some(domain) => self.discovered(domain, insecure)?,
            None => Vec::new(),
        };
        if endpoints.is_empty() {
            endpoints.clone_from(&self.endpoints);
        }
        if endpoints.is_empty() {
            let named = variable("endpoints").unwrap_or_else(|| "127.0.0.1:2379".into());
            endpoints = named.split(',').map(str::to_owned).collect();
        }
        for endpoint in &mut endpoints {
            *endpoint = endpoint.trim().to_owned();
        }
        let secure = TlsFlags {
            cacert: path(&self.cacert, "cacert")?,
            cert: path(&self.cert, "cert")?,
            key: path(&self.key, "key")?,
            skips_verification: self.insecure_skip_tls_verify
                || given(None, "insecure-skip-tls-verify", go::parse_bool)?.unwrap_or(false),
            transport: !given(self.insecure_transport, "insecure-transport", go::parse_bool)?
                .unwrap_or(true),
            server_name: if insecure { None } else { domain },
        };
        let user = self.user.clone().or_else(|| variable("user"));
        if let Some(name) = user.as_deref().and_then(|user| user.split(':').next())
            && name.contains(char::is_control)
        {
            return Err(FlagError::control_character(name).into());
        }
        let password = self.password.clone().or_else(|| variable("password"));
        let mut token = self.auth_jwt_token.clone();
        // Both flags name the caller, so either one takes precedence over the variables.
        if token.is_none() && self.user.as_deref().is_none_or(str::is_empty) {
            token = variable("auth-jwt-token");
        }
        Ok(Settings {
            tls: secure.files(&endpoints)?,
            tls_by_default: secure.is_requested(),
            server_name: secure.server_name,
            endpoints,
            credentials: match token {
                Some(_) => None,
                None => credentials(user, password, ask_password)?,
            },
            token,
            ..Settings::default()
        })
    }

    /// Looks up the endpoints in `domain`'s SRV records.
    fn discovered(&self, domain: &str, insecure: bool) -> Result<Vec<String>, FlagError> {
        let name = self.discovery_srv_name.clone().or_else(|| variable("discovery-srv-name"));
        let name = name.unwrap_or_default();
        let lookup =
            |is_secure| dns::lookup(&dns::service("etcd-client", is_secure, &name), domain);
        let (secure, plain) = match (lookup(true), lookup(false)) {
            (Err(secure), Err(plain)) => {
                let text = format!("dns lookup errors: {secure} and {plain}");
                return Err(FlagError::Lookup(text));
            }
            (secure, plain) => (secure.unwrap_or_default(), plain.unwrap_or_default()),
        };
        // Like etcdctl, keep the trailing dot of DNS names.
        let endpoint =
            |scheme: &str, dns::Target { host, port }| format!("{scheme}://{host}.:{port}");
        let mut endpoints: Vec<_> =
            secure.into_iter().map(|target| endpoint("https", target)).collect();
        for plain in plain.into_iter().map(|target| endpoint("http", target)) {
            if insecure {
                endpoints.push(plain);
            } else {
                eprintln!("ignoring discovered insecure endpoint {}", go::quoted(&plain));
            }
        }
        Ok(endpoints)
    }
}

/// The TLS flags.
#[derive(Debug, Default)]
pub struct TlsFlags {
    pub cacert: Option<PathBuf>,
    pub cert: Option<PathBuf>,
    pub key: Option<PathBuf>,
    pub skips_verification: bool,
    /// Use TLS even if no file is given.
    pub transport: bool,
    /// The name to verify all server certificates against.
    pub server_name: Option<String>,
}

impl TlsFlags {
    /// Whether endpoints without a scheme use TLS.
    pub fn is_requested(&self) -> bool {
        let has_file = self.cacert.is_some() || self.cert.is_some() || self.key.is_some();
        has_file || self.skips_verification || self.transport || self.server_name.is_some()
    }

    /// Returns the validated TLS files, or `None` if no endpoint uses TLS.
    pub fn files(&self, endpoints: &[String]) -> Result<Option<Files>, FlagError> {
        let is_https = endpoints.iter().any(|endpoint| requires_tls(endpoint));
        if !self.is_requested() && !is_https {
            return Ok(None);
        }
        let pair = match (&self.cert, &self.key) {
            (Some(cert), Some(key)) => {
                Some(Pair { cert_file: cert.clone(), key_file: key.clone() })
            }
            (None, None) => None,
            _ => return Err(FlagError::Invalid("--cert and --key must be set together".into())),
        };
        let files = Files {
            trusted_ca_file: self.cacert.clone(),
            skips_verification: self.skips_verification,
            pair,
        };
        // Report bad files now, not on the first connection.
        files.read().map_err(|error| match error {
            tls::Error::Open { path, source } => {
                let path = path.display();
                let why = go::system(&source);
                FlagError::Invalid(format!("open {path}: {why}"))
            }
            error => FlagError::Invalid(error.to_string()),
        })?;
        Ok(Some(files))
    }
}

/// Returns the credentials for `user`, which may be `name:password` if `password` is unset. Calls
/// `ask_password` if neither provides a password.
pub fn credentials<E>(
    user: Option<String>,
    password: Option<String>,
    ask_password: impl FnOnce() -> Result<String, E>,
) -> Result<Option<Credentials>, E> {
    let Some(user) = user.filter(|user| !user.is_empty()) else { return Ok(None) };
    let credentials = match (password.filter(|password| !password.is_empty()), user.split_once(':'))
    {
        (Some(password), _) => Credentials { name: user, password },
        (None, Some((name, password))) => {
            Credentials { name: name.into(), password: password.into() }
        }
        (None, None) => Credentials { password: ask_password()?, name: user },
    };
    Ok(Some(credentials))
}

/// Reads a flag's environment variable. Empty means unset.
pub fn variable(flag: &str) -> Option<String> {
    let name = format!("ETCDCTL_{}", flag.to_uppercase().replace('-', "_"));
    // The first name in an environment file may start with the file's byte order mark.
    let value = std::env::var_os(&name).or_else(|| std::env::var_os(format!("\u{feff}{name}")))?;
    Some(value.to_string_lossy().into_owned()).filter(|value| !value.is_empty())
}

/// Returns the flag's value, falling back to its environment variable.
pub fn given<T>(
    value: Option<T>,
    flag: &str,
    parse: impl Fn(&str) -> Result<T, String>,
) -> Result<Option<T>, FlagError> {
    if value.is_some() {
        return Ok(value);
    }
    let Some(text) = variable(flag) else { return Ok(None) };
    parse(&text).map(Some).map_err(|error| {
        let name = flag.to_uppercase().replace('-', "_");
        FlagError::Invalid(format!("invalid value {text:?} for ETCDCTL_{name}: {error}"))
    })
}

fn path(given: &Option<OsString>, flag: &str) -> Result<Option<PathBuf>, FlagError> {
    let Some(path) = given.clone().or_else(|| variable(flag).map(OsString::from)) else {
        return Ok(None);
    };
    let text = path.to_string_lossy();
    if text.is_empty() {
        return Err(FlagError::Invalid(format!("empty string is passed to --{flag} option")));
    }
    if text.contains(char::is_control) {
        return Err(FlagError::control_character(&text));
    }
    Ok(Some(path.into()))
}
