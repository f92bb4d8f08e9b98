//! The global flags and their `ETCDCTL_…` environment variables.

use std::io::IsTerminal as _;
use std::time::Duration;

use clap::{ArgAction, Args};

use crate::client::flags::{ConnectionFlags, given, variable};
use crate::client::{Client, Settings};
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
    #[command(flatten)]
    connection: ConnectionFlags,
    /// Output format: simple, table, json, fields or protobuf.
    #[arg(short, long, global = true, value_name = "FORMAT")]
    write_out: Option<String>,
    /// Print bytes and IDs in hexadecimal.
    #[arg(long, global = true)]
    hex: bool,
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
        Ok(Settings {
            choose_proxy: Some(crate::proxy::from_environment),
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
            ..flags.connection.settings(|| terminal::prompt_secret("Password: "))?
        })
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
