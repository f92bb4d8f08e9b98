//! Validates flag values, individually and in combination, and builds the [`Config`].

use std::collections::BTreeMap;
use std::net::{IpAddr, UdpSocket};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use cored_proto::sizes;

use super::discovery::{self, Service};
use super::features::{COMPACT_HASH_CHECK, Features, INITIAL_CORRUPT_CHECK};
use super::flag::{CLIENT_ALLOWED_CN, Form};
use super::flag_values::Values;
use super::tls::{self, Tls};
use super::url::{self, Url};
use super::{
    AuthToken, Config, Error, Io, JwtOptions, Level, Notice, Retention, go, log, table, value,
};

/// etcd's quota when `--quota-backend-bytes` is 0, and the least that a member then uses.
const QUOTA_DEFAULT_BYTES: i64 = 2 << 30;

/// etcd logs a warning above this.
const REQUEST_BYTES_RECOMMENDED_MAX: u64 = 10 << 20;

/// Maximum `--self-signed-cert-validity`: a certificate cannot expire after the year 9999.
const YEARS_MAX: u64 = 7900;

/// Minimum `--checkpoint-wal-bytes`. Any lower, and every write would trigger a checkpoint.
const CHECKPOINT_WAL_BYTES_MIN: u64 = 32 << 10;

/// Bounds of `--disk-iops`. Any lower, and a vote could wait for its write until the election is over.
const DISK_IOPS_MIN: u64 = 100;
const DISK_IOPS_MAX: u64 = 10_000_000;

/// Minimum `--memory-limit`. A lower number is probably meant as mebibytes.
const MEMORY_LIMIT_BYTES_MIN: u64 = 64 << 20;

/// Maximum `--cores`. A member accepts this many connections from each peer, one per core.
const CORES_MAX: u64 = 1024;

/// Maximum `--lanes`. A WAL segment's header holds the state of every lane, and is limited in size.
const LANES_MAX: u64 = 256;

/// etcd's minimum interval between progress notifications.
const PROGRESS_MIN: Duration = Duration::from_millis(100);

/// The interval used when `--watch-progress-notify-interval` is 0.
const PROGRESS: Duration = Duration::from_secs(600);

/// The threshold used when `--warning-unary-request-duration` is 0.
const SLOW_REQUEST: Duration = Duration::from_millis(300);

/// Used when `--grpc-keepalive-min-time` is 0: grpc-go's default, which etcd inherits.
const KEEPALIVE_MIN_TIME: Duration = Duration::from_secs(300);

const AUTH_TOKEN_TTL: Duration = Duration::from_secs(300);

const JWT_OPTIONS: [&str; 5] = ["sign-method", "pub-key", "priv-key", "ttl", "external-issuer"];

/// The valid bcrypt costs, and the fallback for an invalid one.
const BCRYPT_COSTS: RangeInclusive<u32> = 4..=31;
const BCRYPT_COST: u32 = 10;

pub(super) fn config(
    values: &Values,
    cpus: usize,
    notices: &mut Vec<Notice>,
) -> Result<Config, Error> {
    reject_control_characters(values)?;
    reject_padding(values)?;
    let name = values.text("name").to_owned();
    let data_dir = PathBuf::from(text_or_default(values, "data-dir").replace("${name}", &name));
    let wal_dir = match values.text("wal-dir") {
        "" => data_dir.join(super::WAL_DIR),
        dir => PathBuf::from(dir),
    };
    let (heartbeat, election) = election(values)?;
    let log = log::read(values)?;
    let listen_client_urls = listen(values, "listen-client-urls")?;
    let listen_client_http_urls = listen(values, "listen-client-http-urls")?;
    let listen_metrics_urls = listen(values, "listen-metrics-urls")?;
    let listen_peer_urls = listen(values, "listen-peer-urls")?;
    let advertise_peer_urls = advertised(values, "initial-advertise-peer-urls", &listen_peer_urls);
    let advertise_client_urls = advertised(values, "advertise-client-urls", &listen_client_urls);
    // Like etcd, skip this check for a configuration file and use the default.
    if values.is_given("listen-client-urls") && !values.is_given("advertise-client-urls") {
        return Err(Error::AdvertiseUnset);
    }
    // Whether this member is listed is checked only on first startup.
    let initial_cluster = match values.initial_cluster() {
        "" => vec![(name.clone(), advertise_peer_urls.clone())],
        text => members(text)?,
    };
    let client_tls = tls::read(values, "")?;
    let peer_tls = tls::read(values, "peer-")?;
    let is_shared = |url: &&Url| listen_client_urls.iter().any(|other| other.has_same_address(url));
    if let Some(url) = listen_client_http_urls.iter().find(is_shared) {
        return Err(Error::SharedUrl(url.clone()));
    }
    let client_urls = || listen_client_urls.iter().chain(&listen_client_http_urls);
    if !client_tls.has_certificate() {
        if let Some(url) = client_urls().find(|url| url.is_secure()) {
            return Err(Error::ClientCertificate(url.clone()));
        }
        if listen_metrics_urls.iter().any(Url::is_secure) {
            return Err(Error::MetricsCertificate);
        }
    }
    if let Some(url) = listen_peer_urls.iter().find(|url| url.is_secure())
        && !peer_tls.has_certificate()
    {
        return Err(Error::PeerCertificate(url.to_string().replace("https://", "")));
    }
    tls::check_client_restrictions(&client_tls, listen_client_urls.iter().any(Url::is_secure))?;
    let follow = discovery::source(values)?;
    if follow.as_deref().is_some_and(Service::presents_certificate)
        && let Some(url) = client_urls().find(|url| !client_tls.guards(url))
    {
        return Err(Error::OpenStandby(url.clone()));
    }
    tls::check_peer_restrictions(&peer_tls, listen_peer_urls.iter().any(Url::is_secure))?;
    listen_peer_urls
        .iter()
        .for_each(|url| warn_of_unused(&peer_tls, url, &UNUSED_BY_PEERS, notices));
    client_urls().for_each(|url| warn_of_unused(&client_tls, url, &UNUSED_BY_CLIENTS, notices));
    if !client_urls().chain(&listen_peer_urls).chain(&listen_metrics_urls).any(Url::is_secure) {
        tls::warn_of_unused_ciphers(&client_tls, notices);
    }
    warn(values, initial_cluster.len(), notices);
    let quota_bytes = quota(values, notices);
    let max_request_bytes = max_request_bytes(values, notices);
    let max_txn_ops = values.count("max-txn-ops");
    let streams = match values.count("max-concurrent-streams") {
        0 => u32::MAX.into(),
        streams => streams.min(u32::MAX.into()),
    };
    let keepalive_timeout = values.duration("grpc-keepalive-timeout");
    within(values, "self-signed-cert-validity", 0, YEARS_MAX)?;
    let lanes = within(values, "lanes", 0, LANES_MAX)?;
    let cores = match within(values, "cores", 0, CORES_MAX)? {
        // A core without a lane could only serve connections.
        0 => (cpus as u64).clamp(1, if lanes > 0 { lanes } else { crate::LANES_DEFAULT.into() }),
        cores => cores,
    };
    let checkpoint_wal_bytes =
        within(values, "checkpoint-wal-bytes", CHECKPOINT_WAL_BYTES_MIN, u64::MAX)?;
    let features = features(values);
    Ok(Config {
        name,
        data_dir,
        wal_dir,
        listen_client_urls,
        listen_client_http_urls,
        listen_metrics_urls,
        advertise_client_urls,
        listen_peer_urls,
        has_explicit_peer_urls: values.is_set("listen-peer-urls"),
        advertise_peer_urls,
        reuse_port: values.boolean("socket-reuse-port"),
        client_tls,
        peer_tls,
        has_gateway: values.boolean("enable-grpc-gateway"),
        cors: parse_allowlist(values.text("cors")),
        host_whitelist: parse_allowlist(values.text("host-whitelist")),
        initial_cluster,
        discovery: discovery::read(values, notices)?,
        follow,
        audit_log: match values.text("audit-log") {
            "" => None,
            path => Some(path.to_owned()),
        },
        audit_prefixes: values.list("audit-prefixes"),
        joins: values.text("initial-cluster-state") == "existing",
        has_auto_membership: has_auto_membership(values)?,
        leader_priority: values.count("leader-priority"),
        drops_unsupported_data: values.boolean("drop-unsupported-data"),
        force_new_cluster: values.boolean("force-new-cluster"),
        cluster_token: values.text("initial-cluster-token").to_owned(),
        max_request_bytes,
        max_txn_ops: usize::try_from(max_txn_ops).unwrap_or(usize::MAX),
        max_concurrent_streams: u32::try_from(streams).expect("just limited"),
        quota_bytes: quota_bytes.unwrap_or(QUOTA_DEFAULT_BYTES),
        scales_quota: quota_bytes.is_none(),
        auto_compaction: auto_compaction(values, notices)?,
        heartbeat,
        election,
        keepalive_min_time: duration_or(values, "grpc-keepalive-min-time", KEEPALIVE_MIN_TIME),
        // As in etcd, pings are disabled if either the interval or the timeout is 0.
        keepalive_interval: match keepalive_timeout {
            Duration::ZERO => Duration::ZERO,
            _ => values.duration("grpc-keepalive-interval"),
        },
        keepalive_timeout,
        watch_progress_interval: duration_or(values, "watch-progress-notify-interval", PROGRESS)
            .max(PROGRESS_MIN),
        slow_request: duration_or(values, "warning-unary-request-duration", SLOW_REQUEST),
        profiles: values.boolean("enable-pprof"),
        corrupt_check_time: match values.duration("corrupt-check-time") {
            Duration::ZERO => None,
            time => Some(time),
        },
        compact_hash_check_time: compact_hash_check_time(values, &features)?,
        features,
        auth_token: auth_token(values.text("auth-token"), notices)?,
        auth_token_ttl: auth_token_ttl(values),
        bcrypt_cost: bcrypt_cost(values, notices),
        metrics_extensive: values.text("metrics") == "extensive",
        log,
        cores: u16::try_from(cores).expect("at most CORES_MAX"),
        scales_cores: values.count("cores") == 0,
        memory_limit_bytes: memory_limit_bytes(values)?,
        shards_min: within(values, "min-shards", 1, CORES_MAX)? as u16,
        lanes: u16::try_from(lanes).ok().filter(|lanes| *lanes > 0),
        checkpoint_wal_bytes,
        scales_wal_limit: !values.is_set("checkpoint-wal-bytes"),
        disk_iops: disk_iops(values)?,
        value_cache_bytes: value_cache_bytes(values)?,
        io: match values.text("io") {
            "uring" => Io::Uring,
            "threads" => Io::Threads,
            _ => Io::Auto,
        },
    })
}

/// A carriage return from a file with CRLF line endings would name another, empty data directory, and
/// a line break in a name could pose as a line of a tool's output.
fn reject_control_characters(values: &Values) -> Result<(), Error> {
    for flag in table::flags().chain([&CLIENT_ALLOWED_CN]) {
        let text = values.text(flag.name);
        let list = values.list(flag.name);
        let items = match (flag.name, flag.form) {
            // JSON may span lines, and a password may be anything.
            ("log-rotation-config-json" | "discovery-password" | "follow-password", _) => continue,
            ("discovery-user" | "follow-user", _) => text.split(':').take(1).collect(),
            (_, Form::Text) => vec![text],
            (_, Form::List) => list.iter().map(String::as_str).collect(),
            // The white space around these is dropped.
            (_, Form::Urls | Form::Origins) => text.split(',').map(str::trim).collect(),
            _ => continue,
        };
        if let Some(value) = items.into_iter().find(|item| item.contains(char::is_control)) {
            return Err(Error::ControlCharacter { flag: flag.name, value: value.to_owned() });
        }
    }
    Ok(())
}

/// `docker run --env-file` keeps the quotes and the white space around a value. Any other path then
/// fails to open, but a directory would be created, and the member would start without its data.
/// A prefix would match no key, so nothing would be audited.
fn reject_padding(values: &Values) -> Result<(), Error> {
    let is_padding = |c: char| !go::is_printable(c) || matches!(c, ' ' | '"' | '\'');
    for flag in ["data-dir", "wal-dir"] {
        let value = values.text(flag);
        if value.trim_matches(is_padding) != value {
            return Err(Error::PaddedDirectory { flag, value: value.to_owned() });
        }
    }
    if values.list("audit-prefixes").iter().any(|it| it.trim_matches(is_padding) != it) {
        return Err(Error::PaddedPrefix);
    }
    Ok(())
}

/// Returns the quota if one is set, and adds the note that etcd logs about it at startup.
fn quota(values: &Values, notices: &mut Vec<Notice>) -> Option<i64> {
    let bytes = value::number(values.text("quota-backend-bytes")).unwrap_or(0);
    let text = match bytes {
        ..0 => "disabled backend quota",
        0 => return None,
        _ => "enabled backend quota",
    };
    let value = bytes.to_string();
    notices.push(Notice { level: Level::Info, text, key: "quota-size-bytes", value });
    Some(bytes)
}

/// Reads the feature gates, including their etcd 3.5 flag names.
fn features(values: &Values) -> Features {
    let mut features =
        Features::parse(values.text("feature-gates")).expect("checked when it was read");
    for (name, older) in [
        (INITIAL_CORRUPT_CHECK, "experimental-initial-corrupt-check"),
        (COMPACT_HASH_CHECK, "experimental-compact-hash-check-enabled"),
    ] {
        if values.is_set(older) {
            features.set_unless_given(name, values.boolean(older));
        }
    }
    features
}

/// Returns `None` if the feature gate is off. As in etcd, the value is validated regardless.
fn compact_hash_check_time(
    values: &Values,
    features: &Features,
) -> Result<Option<Duration>, Error> {
    match values.duration("compact-hash-check-time") {
        Duration::ZERO => Err(Error::CompactHashCheckTime),
        time => Ok(features.has(COMPACT_HASH_CHECK).then_some(time)),
    }
}

fn disk_iops(values: &Values) -> Result<Option<u64>, Error> {
    if values.count("disk-iops") == 0 {
        return Ok(None);
    }
    within(values, "disk-iops", DISK_IOPS_MIN, DISK_IOPS_MAX).map(Some)
}

fn memory_limit_bytes(values: &Values) -> Result<Option<u64>, Error> {
    if values.count("memory-limit") == 0 {
        return Ok(None);
    }
    within(values, "memory-limit", MEMORY_LIMIT_BYTES_MIN, u64::MAX >> 1).map(Some)
}

/// Returns `None` if the flag is not set.
fn value_cache_bytes(values: &Values) -> Result<Option<u64>, Error> {
    let bytes = within(values, "value-cache-bytes", 0, u64::MAX >> 1)?;
    if values.is_set("value-cache-bytes") { Ok(Some(bytes)) } else { Ok(None) }
}

/// Parses the token type and JWT options, such as `jwt,sign-method=ES256,priv-key=key.pem,ttl=10m`.
fn auth_token(text: &str, notices: &mut Vec<Notice>) -> Result<AuthToken, Error> {
    let mut parts = text.split(',');
    let kind = parts.next().unwrap_or_default();
    let mut options = BTreeMap::new();
    for part in parts {
        let (name, value) = part.split_once('=').ok_or(Error::AuthToken)?;
        if value.contains('=') || options.insert(name, value).is_some() {
            return Err(Error::AuthToken);
        }
    }
    for name in options.keys().filter(|name| kind != "jwt" || !JWT_OPTIONS.contains(name)) {
        let text = "option of --auth-token is ignored";
        notices.push(Notice { level: Level::Warn, text, key: "option", value: (*name).to_owned() });
    }
    // An empty option counts as missing.
    let option = |name| options.get(name).copied().filter(|value| !value.is_empty());
    match kind {
        "" => Ok(AuthToken::None),
        "simple" => Ok(AuthToken::Simple),
        "jwt" => Ok(AuthToken::Jwt(JwtOptions {
            method: option("sign-method").ok_or(Error::AuthToken)?.to_owned(),
            public_key: option("pub-key").map(PathBuf::from),
            private_key: option("priv-key").map(PathBuf::from),
            ttl: match option("ttl") {
                Some(ttl) => go::parse_duration(ttl).map_err(|_| Error::AuthToken)?,
                None => AUTH_TOKEN_TTL,
            },
            has_external_issuer: match option("external-issuer") {
                Some(text) => go::parse_bool(text).map_err(|_| Error::AuthToken)?,
                // A member that cannot sign would otherwise accept no token at all.
                None => option("priv-key").is_none(),
            },
        })),
        _ => Err(Error::AuthToken),
    }
}

fn auth_token_ttl(values: &Values) -> Duration {
    match value::seconds(values.text("auth-token-ttl")).expect("checked when it was read") {
        0 => AUTH_TOKEN_TTL,
        seconds => Duration::from_secs(seconds),
    }
}

/// As in etcd, an invalid cost is replaced by the default, with a warning.
fn bcrypt_cost(values: &Values, notices: &mut Vec<Notice>) -> u32 {
    let cost = values.count("bcrypt-cost");
    if let Some(cost) = u32::try_from(cost).ok().filter(|cost| BCRYPT_COSTS.contains(cost)) {
        return cost;
    }
    let text = "use default bcrypt cost instead of the invalid given cost";
    notices.push(Notice { level: Level::Warn, text, key: "given-cost", value: cost.to_string() });
    BCRYPT_COST
}

/// A plain number means hours or revisions; anything else is a duration. In `revision` mode, etcd
/// treats a duration's nanoseconds as a revision count. Nobody intends that, but it loses no data,
/// so it only gets a warning. Days are an error, because no configuration of etcd has them.
fn auto_compaction(values: &Values, notices: &mut Vec<Notice>) -> Result<Option<Retention>, Error> {
    let text = text_or_default(values, "auto-compaction-retention");
    let invalid = || Error::CompactionRetention(text.to_owned());
    let number = text.parse::<i64>().ok().filter(|number| *number >= 0);
    match values.text("auto-compaction-mode") {
        "periodic" => {
            let period = match number {
                Some(hours) => Duration::try_from_secs_f64(hours as f64 * 3600.0).ok(),
                None => go::parse_duration(text).ok(),
            };
            let ms = period.and_then(|period| u64::try_from(period.as_millis()).ok());
            let ms = ms.ok_or_else(invalid)?;
            Ok((ms > 0).then_some(Retention::Period { ms }))
        }
        "revision" if text.contains('d') => Err(invalid()),
        "revision" => {
            let nanoseconds = || i64::try_from(go::parse_duration(text).ok()?.as_nanos()).ok();
            let revisions = number.or_else(nanoseconds).ok_or_else(invalid)?;
            if number.is_none() && revisions > 0 {
                let text = "the retention is a duration, but the mode is revision: its nanoseconds count as revisions";
                notices.push(Notice {
                    level: Level::Warn,
                    text,
                    key: "revisions",
                    value: revisions.to_string(),
                });
            }
            Ok((revisions > 0).then_some(Retention::Revisions(revisions)))
        }
        "" => Err(Error::CompactionModeUnset),
        mode => Err(Error::CompactionMode(mode.to_owned())),
    }
}

fn election(values: &Values) -> Result<(Duration, Duration), Error> {
    let [heartbeat, election] = ["heartbeat-interval", "election-timeout"].map(|flag| {
        let ms = values.count(flag);
        if ms == 0 { Err(Error::NotPositive(flag)) } else { Ok(Duration::from_millis(ms)) }
    });
    let heartbeat = heartbeat?;
    let election = election?;
    let heartbeat_ms = heartbeat.as_millis();
    let election_ms = election.as_millis();
    if 5 * heartbeat_ms > election_ms {
        return Err(Error::ElectionTooShort { election_ms, heartbeat_ms });
    }
    if election_ms > 50_000 {
        return Err(Error::ElectionTooLong(election_ms));
    }
    Ok((heartbeat, election))
}

/// Parses listen URLs, whose hosts must be IP addresses or Unix socket paths.
fn listen(values: &Values, flag: &'static str) -> Result<Vec<Url>, Error> {
    let urls = urls(values, flag);
    match urls.iter().find(|url| !url.is_local() && url.address().is_none()) {
        Some(url) => Err(Error::NotAnAddress(url.clone())),
        None => Ok(urls),
    }
}

/// etcd's warnings for a plaintext URL when TLS flags are set.
struct UnusedTlsWarnings {
    key: &'static str,
    files: &'static str,
    auth: &'static str,
}

const UNUSED_BY_CLIENTS: UnusedTlsWarnings = UnusedTlsWarnings {
    key: "client-url",
    files: "scheme is http or unix while key and cert files are present; ignoring key and cert files",
    auth: "scheme is http or unix while --client-cert-auth is enabled; ignoring client cert auth for this URL",
};

const UNUSED_BY_PEERS: UnusedTlsWarnings = UnusedTlsWarnings {
    key: "peer-url",
    files: "scheme is HTTP while key and cert files are present; ignoring key and cert files",
    auth: "scheme is HTTP while --peer-client-cert-auth is enabled; ignoring client cert auth for this URL",
};

fn warn_of_unused(tls: &Tls, url: &Url, unused: &UnusedTlsWarnings, notices: &mut Vec<Notice>) {
    let flags = [(tls.pair.is_some(), unused.files), (tls.client_cert_auth, unused.auth)];
    for (_, text) in flags.into_iter().filter(|(is_given, _)| *is_given && !url.is_secure()) {
        notices.push(Notice { level: Level::Warn, text, key: unused.key, value: url.to_string() });
    }
}

/// Parses `--initial-cluster`, which repeats a name for each of its URLs.
pub(super) fn members(text: &str) -> Result<Vec<(String, Vec<Url>)>, Error> {
    let mut members: BTreeMap<String, Vec<Url>> = BTreeMap::new();
    for member in text.split(',').filter(|member| !member.is_empty()) {
        let (name, url) = member.split_once('=').unwrap_or((member, ""));
        let url = url::parse_list(url).map_err(|error| Error::Cluster(error.to_string()))?;
        members.entry(name.to_owned()).or_default().extend(url);
    }
    members.values_mut().for_each(|urls| urls.sort());
    Ok(members.into_iter().collect())
}

fn warn(values: &Values, members: usize, notices: &mut Vec<Notice>) {
    if values.text("name") == "default" {
        notices.push(Notice {
            // This matters only in a cluster, where two members could share the name.
            level: if members > 1 { Level::Warn } else { Level::Info },
            text: "it isn't recommended to use default name, please set a value for --name",
            key: "name",
            value: "default".to_owned(),
        });
    }
    let value = values.text("metrics").to_owned();
    if !matches!(&*value, "basic" | "extensive") {
        let text = "unknown value, showing basic metrics";
        notices.push(Notice { level: Level::Warn, text, key: "metrics", value });
    }
}

/// Returns `default` if the flag is 0.
fn duration_or(values: &Values, flag: &str, default: Duration) -> Duration {
    match values.duration(flag) {
        Duration::ZERO => default,
        duration => duration,
    }
}

fn parse_allowlist(list: &str) -> Vec<String> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty()).map(str::to_owned).collect()
}

/// Returns the flag's value, or its default if the value is empty, as etcd does for some flags.
fn text_or_default<'a>(values: &'a Values, flag: &str) -> &'a str {
    match values.text(flag) {
        "" => table::find(flag).expect("it is in the table").default,
        text => text,
    }
}

fn urls(values: &Values, flag: &str) -> Vec<Url> {
    url::parse_list(text_or_default(values, flag)).expect("checked when it was read")
}

/// Returns the URLs to advertise. As in etcd, a member listening on `0.0.0.0` advertises its host's
/// address by default.
fn advertised(values: &Values, flag: &str, listen: &[Url]) -> Vec<Url> {
    let any = listen.first().filter(|url| url.host == "0.0.0.0" && !values.is_set(flag));
    let own = any.and_then(|url| Some(Url { host: default_host()?.to_string(), ..url.clone() }));
    match own {
        Some(url) => vec![url],
        None => urls(values, flag),
    }
}

/// The default route's source address, preferring IPv4. Connecting a UDP socket only selects a
/// route, so nothing is sent to these reserved documentation addresses.
fn default_host() -> Option<IpAddr> {
    [("0.0.0.0:0", "203.0.113.1:9"), ("[::]:0", "[2001:db8::1]:9")].iter().find_map(|(own, far)| {
        let socket = UdpSocket::bind(own).ok()?;
        socket.connect(far).and_then(|()| socket.local_addr()).ok().map(|own| own.ip())
    })
}

fn within(values: &Values, flag: &'static str, min: u64, max: u64) -> Result<u64, Error> {
    let value = values.count(flag);
    if (min..=max).contains(&value) {
        Ok(value)
    } else {
        Err(Error::Bounds { flag, value, min, max })
    }
}

/// Clamps `--max-request-bytes` instead of rejecting it, because etcd accepts any value.
fn max_request_bytes(values: &Values, notices: &mut Vec<Notice>) -> usize {
    let key = "max-request-bytes";
    let mut warn = |text| {
        notices.push(Notice { level: Level::Warn, text, key, value: values.text(key).to_owned() });
    };
    let bytes = values.count(key);
    if bytes > REQUEST_BYTES_RECOMMENDED_MAX {
        warn("exceeded recommended request limit");
    }
    if bytes > sizes::REQUEST_BYTES_MAX as u64 {
        warn("requests above 512 MiB are rejected, because they cannot be replicated");
    }
    bytes.min(sizes::REQUEST_BYTES_MAX as u64) as usize
}

fn has_auto_membership(values: &Values) -> Result<bool, Error> {
    if values.text("membership") != "auto" {
        return Ok(false);
    }
    for other in ["discovery-srv", "discovery-token", "follow"] {
        if !values.text(other).is_empty() {
            return Err(Error::AutoMembership(other));
        }
    }
    Ok(true)
}
