//! Configures the S3 client from the `AWS_*` variables.
//!
//! A variable that chooses the store, the credentials or whom to trust is honoured or rejected. If it were
//! ignored, a backup could go to another store or account than with AWS's own tools. The others, such as
//! `AWS_PAGER` or `AWS_RETRY_MODE`, are ignored.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Duration;

use cored_config::go;
use cored_net::tls::pem;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as Key, Checksum};
use object_store::{ClientConfigKey, RetryConfig};
use reqwest::{Certificate, NoProxy, Proxy};

use super::transport::Connector;
use crate::failure::Failure;

/// As in the AWS CLI.
const TIMEOUT: Duration = Duration::from_secs(60);
const TIMEOUT_MAX: Duration = Duration::from_hours(24);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const ATTEMPTS_MAX: u32 = 10;

/// These select files that are not read.
const PROFILES: [&str; 5] = [
    "AWS_PROFILE",
    "AWS_DEFAULT_PROFILE",
    "AWS_CONFIG_FILE",
    "AWS_SHARED_CREDENTIALS_FILE",
    "AWS_CREDENTIAL_PROFILES_FILE",
];

/// Each first name stands for the second, unless that is set too.
const ALIASES: [(&str, &str); 4] = [
    ("AWS_ACCESS_KEY", "AWS_ACCESS_KEY_ID"),
    ("AWS_SECRET_KEY", "AWS_SECRET_ACCESS_KEY"),
    ("AWS_SECURITY_TOKEN", "AWS_SESSION_TOKEN"),
    ("AWS_EC2_METADATA_SERVICE_ENDPOINT", "AWS_METADATA_ENDPOINT"),
];

/// Each first variable has no effect without the second.
const REQUIREMENTS: [(&str, &str); 10] = [
    ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"),
    ("AWS_SECRET_ACCESS_KEY", "AWS_ACCESS_KEY_ID"),
    ("AWS_SESSION_TOKEN", "AWS_ACCESS_KEY_ID"),
    ("AWS_ROLE_ARN", "AWS_WEB_IDENTITY_TOKEN_FILE"),
    ("AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"),
    ("AWS_SSE_KMS_KEY_ID", "AWS_SERVER_SIDE_ENCRYPTION"),
    ("AWS_SSE_BUCKET_KEY_ENABLED", "AWS_SERVER_SIDE_ENCRYPTION"),
    ("AWS_SSE_CUSTOMER_KEY_BASE64", "AWS_SERVER_SIDE_ENCRYPTION"),
    ("AWS_PROXY_EXCLUDES", "AWS_PROXY_URL"),
    ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", "AWS_CONTAINER_CREDENTIALS_FULL_URI"),
];

/// The variables that have a value and are not used yet.
pub struct Variables(BTreeMap<String, String>);

/// The URL of the store, unless that is AWS.
pub fn endpoint(builder: &AmazonS3Builder) -> Option<String> {
    [Key::S3Endpoint, Key::Endpoint].iter().find_map(|key| builder.get_config_value(key))
}

impl Variables {
    pub fn of_process() -> Variables {
        Variables::new(std::env::vars_os().map(|(name, value)| {
            (name.to_string_lossy().into_owned(), value.to_string_lossy().into_owned())
        }))
    }

    fn new(all: impl Iterator<Item = (String, String)>) -> Variables {
        let mut variables = BTreeMap::new();
        for (name, value) in all {
            // A secret's file often ends with a newline.
            if name.starts_with("AWS_") && !value.trim().is_empty() {
                variables.insert(name, value.trim().to_owned());
            }
        }
        for (alias, name) in ALIASES {
            if let Some(value) = variables.remove(alias) {
                variables.entry(name.to_owned()).or_insert(value);
            }
        }
        Variables(variables)
    }

    /// Opens no connection. Fails if a variable is invalid or cannot be honoured.
    pub fn into_builder(mut self) -> Result<AmazonS3Builder, Failure> {
        self.reject_unsupported()?;
        self.choose_credentials()?;
        let mut connector = self.connector()?;
        let allows_http = self.is_true("AWS_ALLOW_HTTP")?;
        let connect_timeout = self.take("AWS_CONNECT_TIMEOUT", duration)?;
        let connect_ms = connect_timeout.unwrap_or(CONNECT_TIMEOUT).as_millis();
        let mut builder = AmazonS3Builder::new()
            .with_config(Key::Client(ClientConfigKey::ConnectTimeout), format!("{connect_ms}ms"))
            // The connector retries.
            .with_retry(RetryConfig { max_retries: 0, ..RetryConfig::default() });
        let wants_checksum = self.take("AWS_REQUEST_CHECKSUM_CALCULATION", |value| {
            one_of(value, [("when_supported", true), ("when_required", false)])
        })?;
        if wants_checksum.unwrap_or(true) {
            // A bucket with Object Lock requires one. The signature needs this hash anyway.
            builder = builder.with_checksum_algorithm(Checksum::SHA256);
        }
        for (name, value) in self.0 {
            match name.to_ascii_lowercase().parse() {
                // These are for the HTTP client of `object_store`, which the connector replaces.
                Ok(Key::Client(_)) => {
                    return Err(Failure::bad_args(format!("{name} is not supported")));
                }
                Ok(key) => builder = builder.with_config(key, value),
                Err(_) => {}
            }
        }
        if let Some(endpoint) = endpoint(&builder) {
            // AWS's own tools need no further permission for that.
            connector.is_plain = endpoint.starts_with("http://");
            if !connector.is_plain && !endpoint.starts_with("https://") {
                let text =
                    format!("the S3 endpoint {endpoint:?} must begin with https:// or http://");
                return Err(Failure::bad_args(text));
            }
        }
        let builder = builder.with_allow_http(allows_http || connector.is_plain);
        Ok(builder.with_http_connector(connector))
    }

    fn reject_unsupported(&mut self) -> Result<(), Failure> {
        if let Some(name) = PROFILES.into_iter().find(|name| self.has(name)) {
            return Err(Failure::bad_args(format!(
                "{name} is not supported, because AWS's configuration files are not read. Unset it, \
                 and set AWS_REGION and the variables that `aws configure export-credentials \
                 --format env` prints"
            )));
        }
        for name in ["AWS_USE_FIPS_ENDPOINT", "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS"] {
            if self.is_true(name)? {
                return Err(Failure::bad_args(format!(
                    "{name} is not supported. Unset it, and choose the store with AWS_ENDPOINT_URL"
                )));
            }
        }
        for (name, required) in REQUIREMENTS {
            if self.has(name) && !self.has(required) {
                return Err(Failure::bad_args(format!("{name} requires {required}")));
            }
        }
        Ok(())
    }

    /// Without other credentials, `object_store` asks the instance's metadata service. This fails where
    /// that was forbidden or not meant.
    fn choose_credentials(&mut self) -> Result<(), Failure> {
        let is_disabled = self.is_true("AWS_EC2_METADATA_DISABLED")?;
        if self.is_true("AWS_EC2_METADATA_V1_DISABLED")? {
            self.0.remove("AWS_IMDSV1_FALLBACK");
        }
        let uses_ipv6 = self.take("AWS_EC2_METADATA_SERVICE_ENDPOINT_MODE", |value| {
            one_of(value, [("IPv4", false), ("IPv6", true)])
        })?;
        if uses_ipv6 == Some(true) && !self.has("AWS_METADATA_ENDPOINT") {
            self.0.insert("AWS_METADATA_ENDPOINT".into(), "http://[fd00:ec2::254]".into());
        }
        let sources = [
            "AWS_ACCESS_KEY_ID",
            "AWS_WEB_IDENTITY_TOKEN_FILE",
            "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
            "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
        ];
        if sources.into_iter().any(|name| self.has(name)) {
            return Ok(());
        }
        if self.has("AWS_CONTAINER_CREDENTIALS_FULL_URI") {
            return Err(Failure::bad_args(
                "AWS_CONTAINER_CREDENTIALS_FULL_URI requires AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
            ));
        }
        let is_anonymous =
            self.0.get("AWS_SKIP_SIGNATURE").is_some_and(|it| boolean(it) == Ok(true));
        if is_disabled && !is_anonymous {
            return Err(Failure::bad_args(
                "there are no credentials for S3, because AWS_EC2_METADATA_DISABLED forbids the \
                 instance's. Set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
            ));
        }
        Ok(())
    }

    fn connector(&mut self) -> Result<Connector, Failure> {
        let attempts = |value: &str| value.parse::<std::num::NonZeroU32>().map(u32::from);
        let excluded = self.0.remove("AWS_PROXY_EXCLUDES").and_then(|it| NoProxy::from_string(&it));
        let proxy = self.take("AWS_PROXY_URL", |url| Proxy::all(url))?;
        Ok(Connector {
            timeout: self.take("AWS_TIMEOUT", duration)?.unwrap_or(TIMEOUT),
            attempts_max: self.take("AWS_MAX_ATTEMPTS", attempts)?.unwrap_or(ATTEMPTS_MAX),
            roots: self.take("AWS_CA_BUNDLE", |path| {
                read_bundle(path).map_err(|error| format!("{path}: {error}"))
            })?,
            accepts_invalid_certificates: self.is_true("AWS_ALLOW_INVALID_CERTIFICATES")?,
            proxy: proxy.map(|proxy| proxy.no_proxy(excluded)),
            is_plain: false,
        })
    }

    fn has(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    fn is_true(&mut self, name: &str) -> Result<bool, Failure> {
        Ok(self.take(name, boolean)?.unwrap_or(false))
    }

    fn take<T, E: Display>(
        &mut self,
        name: &str,
        parse: impl FnOnce(&str) -> Result<T, E>,
    ) -> Result<Option<T>, Failure> {
        let parsed = self.0.remove(name).map(|value| parse(&value)).transpose();
        parsed.map_err(|error| Failure::bad_args(format!("{name}: {error}")))
    }
}

fn boolean(value: &str) -> Result<bool, String> {
    one_of(value, [("true", true), ("false", false)])
        .or_else(|error| go::parse_bool(value).map_err(|_| error))
}

fn one_of(value: &str, choices: [(&str, bool); 2]) -> Result<bool, String> {
    match choices.iter().find(|(name, _)| name.eq_ignore_ascii_case(value)) {
        Some((_, meaning)) => Ok(*meaning),
        None => Err(format!("expected {} or {}", choices[0].0, choices[1].0)),
    }
}

fn duration(value: &str) -> Result<Duration, String> {
    match go::parse_duration(value) {
        Ok(duration) if (Duration::from_millis(1)..=TIMEOUT_MAX).contains(&duration) => {
            Ok(duration)
        }
        _ => Err("expected a duration from 1ms to 24h, such as 30s".to_owned()),
    }
}

fn read_bundle(path: &str) -> Result<Vec<Certificate>, Box<dyn std::error::Error>> {
    let mut roots = Vec::new();
    for block in pem::blocks(&std::fs::read(path)?)? {
        if block.label == "CERTIFICATE" {
            roots.extend(Certificate::from_pem_bundle(block.text_as("CERTIFICATE").as_bytes())?);
        } else if !block.label.ends_with("PRIVATE KEY") {
            return Err(format!("line {}: {:?} is not supported", block.line, block.label).into());
        }
    }
    if roots.is_empty() {
        return Err("it has no certificate".into());
    }
    Ok(roots)
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEYS: &str = "AWS_ACCESS_KEY_ID=id AWS_SECRET_ACCESS_KEY=secret";

    /// No test builds a client, so none can ask a metadata service.
    fn parse(words: &str) -> Result<AmazonS3Builder, Failure> {
        let pairs = words.split(' ').filter_map(|word| word.split_once('='));
        Variables::new(pairs.map(|(name, value)| (name.into(), value.into()))).into_builder()
    }

    fn assert_rejected(words: &str, name: &str) {
        let failure = parse(words).map(drop).expect_err(words);
        assert!(failure.code() == 128 && failure.to_string().contains(name), "{words}: {failure}");
    }

    #[test]
    fn a_variable_that_cannot_be_honoured_is_rejected_by_name() {
        for word in [
            "AWS_PROFILE=backup",
            "AWS_DEFAULT_PROFILE=backup",
            "AWS_CONFIG_FILE=config",
            "AWS_SHARED_CREDENTIALS_FILE=credentials",
            "AWS_USE_FIPS_ENDPOINT=True",
            "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS=true",
            "AWS_ROLE_ARN=role",
            "AWS_SSE_KMS_KEY_ID=key",
            "AWS_CA_BUNDLE=/dev/null",
            "AWS_CA_BUNDLE=/dev/null/missing",
            "AWS_EC2_METADATA_DISABLED=maybe",
            "AWS_REQUEST_CHECKSUM_CALCULATION=never",
            "AWS_MAX_ATTEMPTS=0",
            "AWS_TIMEOUT=0",
            "AWS_TIMEOUT=30",
            "AWS_HTTP2_ONLY=true",
        ] {
            assert_rejected(&format!("{KEYS} {word}"), word.split_once('=').expect("a pair").0);
        }
        let harmless = "AWS_PROFILE= AWS_USE_FIPS_ENDPOINT=false AWS_PAGER=less AWS_TIMEOUT=2m";
        parse(&format!("{KEYS} {harmless}")).expect("accepted");
    }

    #[test]
    fn the_metadata_service_is_not_chosen_if_it_is_disabled_or_other_credentials_were_meant() {
        for word in [
            "AWS_EC2_METADATA_DISABLED=TRUE",
            "AWS_ACCESS_KEY_ID=id",
            "AWS_SESSION_TOKEN=token",
            "AWS_WEB_IDENTITY_TOKEN_FILE=token",
            "AWS_CONTAINER_CREDENTIALS_FULL_URI=uri",
            "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE=token",
        ] {
            assert_rejected(word, word.split_once('=').expect("a pair").0);
        }
        for words in [
            KEYS,
            "AWS_ACCESS_KEY=id AWS_SECRET_KEY=secret",
            "AWS_WEB_IDENTITY_TOKEN_FILE=token AWS_ROLE_ARN=role",
            "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI=/path",
            "AWS_CONTAINER_CREDENTIALS_FULL_URI=uri AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE=token",
            "AWS_SKIP_SIGNATURE=true",
        ] {
            parse(&format!("AWS_EC2_METADATA_DISABLED=true {words}")).expect(words);
        }
        parse("AWS_EC2_METADATA_DISABLED=false").expect("the instance has a role");
    }

    #[test]
    fn the_names_of_aws_have_their_effect() {
        let v1 = "AWS_IMDSV1_FALLBACK=true AWS_EC2_METADATA_V1_DISABLED=true";
        let ipv6 = "AWS_EC2_METADATA_SERVICE_ENDPOINT_MODE=ipv6";
        for (words, key, expected) in [
            ("", Key::Checksum, Some("sha256")),
            ("AWS_CHECKSUM_ALGORITHM=crc64nvme", Key::Checksum, Some("crc64nvme")),
            ("AWS_REQUEST_CHECKSUM_CALCULATION=WHEN_REQUIRED", Key::Checksum, None),
            ("AWS_SECURITY_TOKEN=old", Key::Token, Some("old")),
            ("AWS_SECURITY_TOKEN=old AWS_SESSION_TOKEN=new\n", Key::Token, Some("new")),
            ("AWS_EC2_METADATA_SERVICE_ENDPOINT=url", Key::MetadataEndpoint, Some("url")),
            (ipv6, Key::MetadataEndpoint, Some("http://[fd00:ec2::254]")),
            (v1, Key::ImdsV1Fallback, Some("false")),
        ] {
            let builder = parse(&format!("{KEYS} {words}")).expect(words);
            assert_eq!(builder.get_config_value(&key).as_deref(), expected, "{words}");
        }
    }
}
