//! How a client connects and authenticates, and its limits.

use std::time::Duration;

use cored_config::discovery::Credentials;
use cored_net::tls;

use super::endpoint::ChooseProxy;

/// The default has no TLS and no user, and its timeouts and sizes must be set.
#[derive(Clone, Default)]
pub struct Settings {
    /// In the forms of [`Endpoint::new`](crate::Endpoint::new). At least one.
    pub endpoints: Vec<String>,
    /// Without it, all connections are direct.
    pub choose_proxy: Option<ChooseProxy>,
    pub tls: Option<tls::Files>,
    /// Overrides the host name that server certificates are verified against.
    pub server_name: Option<String>,
    /// Whether endpoints with `unix:`, or without a scheme, use TLS.
    pub tls_by_default: bool,
    /// The user to authenticate as, if the cluster has authentication enabled.
    pub credentials: Option<Credentials>,
    /// An existing token to use instead of authenticating.
    pub token: Option<String>,
    /// Whether a standby may check the login itself, if its source cannot. Such a token is valid only
    /// for the calls that the standby serves, so this is for administrators.
    pub logs_in_at_standby: bool,
    pub dial_timeout: Duration,
    /// Whether a client that has not met its cluster yet fails as soon as the ports of all endpoints
    /// are closed. Otherwise it waits for a member to start.
    pub fails_if_closed: bool,
    /// Timeout for short-running calls.
    pub command_timeout: Duration,
    /// Ping interval and ping timeout.
    pub keepalive: (Duration, Duration),
    pub send_bytes_max: usize,
    pub receive_bytes_max: usize,
}
