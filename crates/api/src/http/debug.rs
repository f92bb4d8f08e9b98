//! The `/debug` endpoints.
//!
//! - `/debug/hot`: the most requested keys, as JSON.
//! - `/debug/slow`: the slowest requests, as JSON.
//! - `/debug/limits`: the limits of users and prefixes, and their use on this member, as JSON.
//! - `/debug/pprof/profile`: a CPU profile.
//!
//! Keys, users and addresses are sensitive, so these require the root role if auth is enabled.

use std::cmp::Reverse;
use std::time::{Duration, Instant, SystemTime};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use cored_metrics::hot_keys::{self, Rate};
use cored_metrics::slow_requests::{self, SlowRequest};
use cored_metrics::waits::Wait;
use cored_store::tenants::{self, Limit};
use serde_json::{Value, json};

use crate::http::endpoints::{JSON, Page, TEXT, decoded, values};
use crate::status::{Code, Status};
use crate::{Api, Caller, ProfileFormat, ProfileFuture};

/// Default and maximum profile duration.
const PROFILE_S: u64 = 30;
const PROFILE_MAX_S: u64 = 300;

/// The pages other than profiles.
const POLLED: [&str; 3] = ["hot", "slow", "limits"];

impl Api {
    /// Serves `/debug/<name>`. Returns `None` if there is no such endpoint.
    pub(crate) async fn debug_page(
        &self,
        name: &str,
        query: &str,
        caller: &Caller,
    ) -> Option<Page> {
        let profile = if name == "pprof/profile" { self.settings.profile } else { None };
        if profile.is_none() && !POLLED.contains(&name) {
            return None;
        }
        let (status, body) = match self.check_operator(name, caller).await {
            Ok(()) if name == "hot" => (200, self.hot_page(query)),
            Ok(()) if name == "slow" => (200, self.slow_page(query)),
            Ok(()) if name == "limits" => (200, self.limits_page()),
            Ok(()) => return Some(profile_page(profile?, query).await),
            Err(status) => rejection(&status),
        };
        Some(Page { status, content_type: JSON, body: body.to_string().into() })
    }

    /// Checks that the caller has the root role. Unlike the JSON gateway, this accepts client
    /// certificates, because root may have no password.
    async fn check_operator(&self, name: &str, caller: &Caller) -> Result<(), Status> {
        // Tools poll these pages on all members, and should not have to wait for a lost quorum.
        let is_polled = POLLED.contains(&name);
        if is_polled && self.queue.view().has_peers && self.settings.leader.id().is_none() {
            return Err(Status::NO_LEADER);
        }
        self.wait_for_auth().await?;
        let mut operator = Caller { json: false, ..caller.clone() }.into();
        let who = self.identify_first(&mut operator, false).await;
        let checked = self.authorize_root(&operator, &who).await.map(drop);
        if let Some(mut entry) = self.audit_action("/debug", caller, who.user(), false) {
            entry.finish_stream(&checked);
        }
        checked
    }

    /// Serves `/debug/hot`. The `prefix` parameter restricts the report to keys with that prefix.
    fn hot_page(&self, query: &str) -> Value {
        let cores = self.settings.cores.iter().map(|core| &core.hot);
        let prefix = decoded(query, "prefix").next().unwrap_or_default();
        let found = hot_keys::report(cores, &prefix, Instant::now());
        let list = |rates: &[Rate]| rates.iter().map(rate).collect::<Vec<_>>();
        json!({
            "reads": rounded(found.all.reads),
            "writes": rounded(found.all.writes),
            "keys": list(&found.keys),
            "ranges": list(&found.ranges),
        })
    }

    /// Serves `/debug/limits`. Unlike `LimitList`, it does not wait for this member to catch up.
    fn limits_page(&self) -> Value {
        let row = |limit: &Limit| {
            json!({
                "limit": tenants::name(limit.kind()),
                "subject": limit.subject.escape_ascii().to_string(),
                "max": limit.max,
                "used": limit.used,
                "rejected": limit.rejected,
            })
        };
        json!({ "limits": self.queue.tenants().report().iter().map(row).collect::<Vec<_>>() })
    }

    /// Serves `/debug/slow`. The `since` and `until` parameters (in seconds ago) select requests
    /// that were running in that window. `limit` keeps only the slowest.
    fn slow_page(&self, query: &str) -> Value {
        let cores = self.settings.cores.iter().map(|core| &core.slow);
        let mut found =
            slow_requests::report(cores, self.queue.view().now_ms / slow_requests::INTERVAL_MS);
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let ago = |name| {
            let seconds = values(query, name).next()?.parse().ok()?;
            Some(now.saturating_sub(Duration::try_from_secs_f64(seconds).ok()?))
        };
        let since = ago("since");
        let until = ago("until");
        found.retain(|request| {
            let arrived = Duration::from_millis(request.since_1970_ms);
            since.is_none_or(|since| arrived + request.took >= since)
                && until.is_none_or(|until| arrived <= until)
        });
        let limit = values(query, "limit").next();
        if let Some(limit) = limit.and_then(|text| text.parse().ok()) {
            found.sort_by_key(|request| Reverse(request.took));
            found.truncate(limit);
        }
        json!({ "requests": found.iter().map(request).collect::<Vec<_>>() })
    }
}

/// Serves a CPU profile. As in Go, `seconds` sets the duration and `debug` selects the text format.
async fn profile_page(take: fn(Duration, ProfileFormat) -> ProfileFuture, query: &str) -> Page {
    let seconds = values(query, "seconds").next().and_then(|text| text.parse().ok());
    let seconds = seconds.filter(|seconds| *seconds > 0).unwrap_or(PROFILE_S).min(PROFILE_MAX_S);
    let (form, content_type) = match values(query, "debug").next().as_deref() {
        None | Some("0") => (ProfileFormat::Pprof, "application/octet-stream"),
        Some(_) => (ProfileFormat::Text, TEXT),
    };
    match take(Duration::from_secs(seconds), form).await {
        Ok(profile) => Page { status: 200, content_type, body: profile.into() },
        Err(error) => {
            let body = format!("Could not enable CPU profiling: {error}\n").into();
            Page { status: 500, content_type: TEXT, body }
        }
    }
}

fn rejection(status: &Status) -> (u16, Value) {
    let http = match status.code {
        Code::Unauthenticated => 401,
        Code::PermissionDenied => 403,
        Code::Unavailable => 503,
        _ => 400,
    };
    (http, json!({ "code": status.code as u8, "message": status.message }))
}

fn rate(rate: &Rate) -> Value {
    let mut fields = json!({
        "key": BASE64_STANDARD.encode(&rate.key),
        "reads": rounded(rate.rate.reads),
        "writes": rounded(rate.rate.writes),
    });
    if !rate.range_end.is_empty() {
        fields["range_end"] = BASE64_STANDARD.encode(&rate.range_end).into();
    }
    fields
}

fn request(request: &SlowRequest) -> Value {
    let ms = |time: Duration| rounded(time.as_secs_f64() * 1000.0);
    let mut fields = json!({
        "time_ms": request.since_1970_ms,
        "took_ms": ms(request.took),
        "method": request.method.name(),
        "key": BASE64_STANDARD.encode(&request.key),
        "range_end": BASE64_STANDARD.encode(&request.range_end),
        "request_bytes": request.request_bytes,
        "answer_bytes": request.response_bytes,
        "waited_for": request.waits.longest().name(),
    });
    for wait in Wait::ALL {
        fields[format!("{}_ms", wait.name())] = ms(request.waits[wait]).into();
    }
    let texts = [
        ("client", request.client.map(|client| client.to_string())),
        ("user", request.user.as_deref().map(str::to_owned)),
        ("error", request.error.clone()),
    ];
    for (name, text) in texts {
        if let Some(text) = text {
            fields[name] = text.into();
        }
    }
    if let Some(keys) = request.keys {
        fields["keys"] = keys.into();
    }
    fields
}

fn rounded(number: f64) -> f64 {
    (number * 100.0).round() / 100.0
}
