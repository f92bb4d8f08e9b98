//! The global flags and their `ETCDCTL_…` environment variables.

use std::ffi::OsString;
use std::io::IsTerminal as _;
use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgAction, Args};
use cored_config::tls::Pair;
use cored_net::dns;
use cored_net::tls::{self, Files};

use crate::client::{Client, Credentials, Settings};
use crate::failure::{Code, Failure};
use crate::go;
use crate::print::{Format, Printer};
use crate::terminal;

/// The default request size limit, as in etcd's client.
const SEND_BYTES_MAX: usize = 2 << 20;

/// Global options. Each --some-flag can also be set as ETCDCTL_SOME_FLAG.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Global options (also as ETCDCTL_WRITE_OUT, …)")]
pub struct Flags {
    /// Members to connect to [default: 127.0.0.1:2379].
    #[arg(long, global = true, value_delimiter = ',', value_name = "HOST:PORT,…")]
    endpoints: Vec<String>,
    /// Output format: simple, table, json, fields or protobuf.
    #[arg(short, long, global = true, value_name = "FORMAT")]
    write_out: Option<String>,
    /// Print bytes and IDs in hexadecimal.
    #[arg(long, global = true)]
    hex: bool,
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
    /// User to authenticate as. Prompts for the password if it is omitted.
    #[arg(long, global = true, value_name = "NAME[:PASSWORD]")]
    user: Option<String>,
    /// Password for --user.
    #[arg(long, global = true)]
    password: Option<String>,
    /// JSON Web Token to use instead of --user.
    #[arg(long, global = true, hide_short_help = true, value_name = "TOKEN")]
    auth_jwt_token: Option<String>,
    /// Connection timeout [default: 2s].
    #[arg(long, global = true, hide_short_help = true, value_parser = go::parse_duration, value_name = "DURATION")]
    dial_timeout: Option<Duration>,
    /// Timeout for short-running commands. If set, a refused connection is retried [default: 5s].
    #[arg(long, global = true, hide_short_help = true, value_parser = go::parse_duration, value_name = "DURATION")]
    command_timeout: Option<Duration>,
    /// Interval between keepalive pings [default: 2s].
    #[arg(long, global = true, hide_short_help = true, value_parser = go::parse_duration, value_name = "DURATION")]
    keepalive_time: Option<Duration>,
    /// Timeout for keepalive pings [default: 6s].
    #[arg(long, global = true, hide_short_help = true, value_parser = go::parse_duration, value_name = "DURATION")]
    keepalive_timeout: Option<Duration>,
    /// Maximum request size [default: 2097152].
    #[arg(long, global = true, hide_short_help = true, value_name = "BYTES")]
    max_request_bytes: Option<usize>,
    /// Maximum response size [default: 2147483647].
    #[arg(long, global = true, hide_short_help = true, value_name = "BYTES")]
    max_recv_bytes: Option<usize>,
    /// Accepted for compatibility; has no effect.
    #[arg(long, global = true, hide = true)]
    debug: bool,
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

/// The global flags and output printer that every command receives.
pub struct Context {
    flags: Flags,
    pub out: Printer,
    /// Whether the command waits for a member to start, even without `--command-timeout`.
    pub waits_for_start: bool,
    /// See [`Settings::logs_in_at_standby`].
    pub logs_in_at_standby: bool,
}

impl Context {
    /// Selects the output format. A terminal gets human-readable output unless `is_plain` or
    /// `--write-out` is set.
    pub fn new(mut flags: Flags, is_plain: bool) -> Result<Context, Failure> {
        flags.write_out = flags.write_out.or_else(|| variable("write-out"));
        let format = match flags.write_out.as_deref() {
            None if !is_plain && std::io::stdout().is_terminal() => Format::Terminal,
            None | Some("simple") => Format::Simple,
            Some("fields") => Format::Fields,
            Some("json") => Format::Json,
            Some("protobuf") => Format::Protobuf,
            Some("table") => Format::Table,
            Some(_) => {
                return Err(Failure::new(Code::BadFeature, "unsupported output format"));
            }
        };
        let hex = flags.hex || given(None, "hex", go::parse_bool)?.unwrap_or(false);
        let mut out = Printer::new(format, hex);
        out.is_etcdctl = is_plain;
        Ok(Context { flags, out, waits_for_start: is_plain, logs_in_at_standby: false })
    }

    pub fn has_command_timeout(&self) -> bool {
        self.flags.command_timeout.is_some() || variable("command-timeout").is_some()
    }

    pub fn client(&self) -> Result<Client, Failure> {
        Ok(Client::new(self.settings()?))
    }

    /// Resolves the connection settings. Fails if a flag or variable is invalid or a certificate
    /// cannot be read.
    pub fn settings(&self) -> Result<Settings, Failure> {
        let flags = &self.flags;
        let domain = flags.discovery_srv.clone().or_else(|| variable("discovery-srv"));
        let domain = domain.filter(|domain| !domain.is_empty());
        let insecure = given(flags.insecure_discovery, "insecure-discovery", go::parse_bool)?;
        let insecure = insecure.unwrap_or(true);
        let mut endpoints = match &domain {
            Some(domain) => self.discovered(domain, insecure)?,
            None => Vec::new(),
        };
        if endpoints.is_empty() {
            endpoints.clone_from(&flags.endpoints);
        }
        if endpoints.is_empty() {
            let named = variable("endpoints").unwrap_or_else(|| "127.0.0.1:2379".into());
            endpoints = named.split(',').map(str::to_owned).collect();
        }
        for endpoint in &mut endpoints {
            *endpoint = endpoint.trim().to_owned();
        }
        let seconds = |given_value, name, default| {
            let value = given(given_value, name, go::parse_duration)?;
            Ok::<_, Failure>(value.unwrap_or(Duration::from_secs(default)))
        };
        let bytes = |given_value: Option<usize>, name, default| {
            let value = given(given_value, name, |text| {
                text.parse().map_err(|error: std::num::ParseIntError| error.to_string())
            })?;
            Ok::<_, Failure>(value.filter(|bytes| *bytes > 0).unwrap_or(default))
        };
        let secure = TlsFlags {
            cacert: path(&flags.cacert, "cacert")?,
            cert: path(&flags.cert, "cert")?,
            key: path(&flags.key, "key")?,
            skips_verification: flags.insecure_skip_tls_verify
                || given(None, "insecure-skip-tls-verify", go::parse_bool)?.unwrap_or(false),
            transport: !given(flags.insecure_transport, "insecure-transport", go::parse_bool)?
                .unwrap_or(true),
            server_name: if insecure { None } else { domain },
        };
        let user = flags.user.clone();
        let password = flags.password.clone();
        let token = flags.auth_jwt_token.clone().or_else(|| variable("auth-jwt-token"));
        Ok(Settings {
            tls: secure.files(&endpoints)?,
            tls_by_default: secure.is_requested(),
            server_name: secure.server_name,
            endpoints,
            choose_proxy: Some(crate::proxy::from_environment),
            credentials: match token {
                Some(_) => None,
                None => credentials(
                    user.or_else(|| variable("user")),
                    password.or_else(|| variable("password")),
                    "Password: ",
                )?,
            },
            token,
            logs_in_at_standby: self.logs_in_at_standby,
            dial_timeout: seconds(flags.dial_timeout, "dial-timeout", 2)?,
            fails_if_closed: !self.waits_for_start && !self.has_command_timeout(),
            command_timeout: seconds(flags.command_timeout, "command-timeout", 5)?,
            keepalive: (
                seconds(flags.keepalive_time, "keepalive-time", 2)?,
                seconds(flags.keepalive_timeout, "keepalive-timeout", 6)?,
            ),
            send_bytes_max: bytes(flags.max_request_bytes, "max-request-bytes", SEND_BYTES_MAX)?,
            receive_bytes_max: bytes(
                flags.max_recv_bytes,
                "max-recv-bytes",
                cored_proto::sizes::MESSAGE_BYTES_MAX,
            )?,
        })
    }

    /// Looks up the endpoints in `domain`'s SRV records.
    fn discovered(&self, domain: &str, insecure: bool) -> Result<Vec<String>, Failure> {
        let name = self.flags.discovery_srv_name.clone().or_else(|| variable("discovery-srv-name"));
        let name = name.unwrap_or_default();
        let lookup =
            |is_secure| dns::lookup(&dns::service("etcd-client", is_secure, &name), domain);
        let (secure, plain) = match (lookup(true), lookup(false)) {
            (Err(secure), Err(plain)) => {
                let text = format!("dns lookup errors: {secure} and {plain}");
                return Err(Failure::new(Code::Error, text));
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
    pub fn files(&self, endpoints: &[String]) -> Result<Option<Files>, Failure> {
        let is_https = endpoints.iter().any(|endpoint| cored_client::requires_tls(endpoint));
        if !self.is_requested() && !is_https {
            return Ok(None);
        }
        let pair = match (&self.cert, &self.key) {
            (Some(cert), Some(key)) => {
                Some(Pair { cert_file: cert.clone(), key_file: key.clone() })
            }
            (None, None) => None,
            _ => return Err(Failure::bad_args("--cert and --key must be set together")),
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
                Failure::bad_args(format!("open {path}: {why}"))
            }
            error => Failure::bad_args(error.to_string()),
        })?;
        Ok(Some(files))
    }
}

/// Returns the credentials for `user`, which may be `name:password` if `password` is unset. Prompts
/// if neither provides a password.
pub fn credentials(
    user: Option<String>,
    password: Option<String>,
    prompt: &str,
) -> Result<Option<Credentials>, Failure> {
    let Some(user) = user.filter(|user| !user.is_empty()) else { return Ok(None) };
    let credentials = match (password.filter(|password| !password.is_empty()), user.split_once(':'))
    {
        (Some(password), _) => Credentials { name: user, password },
        (None, Some((name, password))) => {
            Credentials { name: name.into(), password: password.into() }
        }
        (None, None) => Credentials { password: terminal::prompt_secret(prompt)?, name: user },
    };
    Ok(Some(credentials))
}

/// Reads a flag's environment variable. Empty means unset.
fn variable(flag: &str) -> Option<String> {
    let name = format!("ETCDCTL_{}", flag.to_uppercase().replace('-', "_"));
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Returns the flag's value, falling back to its environment variable.
fn given<T>(
    value: Option<T>,
    flag: &str,
    parse: impl Fn(&str) -> Result<T, String>,
) -> Result<Option<T>, Failure> {
    if value.is_some() {
        return Ok(value);
    }
    let Some(text) = variable(flag) else { return Ok(None) };
    parse(&text).map(Some).map_err(|error| {
        let name = flag.to_uppercase().replace('-', "_");
        Failure::bad_args(format!("invalid value {text:?} for ETCDCTL_{name}: {error}"))
    })
}

fn path(given: &Option<OsString>, flag: &str) -> Result<Option<PathBuf>, Failure> {
    match given {
        Some(path) if path.is_empty() => {
            Err(Failure::bad_args(format!("empty string is passed to --{flag} option")))
        }
        Some(path) => Ok(Some(path.into())),
        None => Ok(variable(flag).map(PathBuf::from)),
    }
}

/// Makes all boolean flags accept `--flag=true` and `--flag=false`, as in etcdctl.
pub fn with_values(command: clap::Command) -> clap::Command {
    let names: Vec<String> =
        command.get_subcommands().map(|command| command.get_name().to_owned()).collect();
    let command = command.mut_args(|arg| match arg.get_action() {
        ArgAction::SetTrue => arg
            .action(ArgAction::Set)
            .value_parser(go::parse_bool)
            .num_args(0..=1)
            .require_equals(true)
            .default_missing_value("true")
            .default_value("false"),
        _ => arg,
    });
    names.into_iter().fold(command, |command, name| command.mut_subcommand(name, with_values))
}
