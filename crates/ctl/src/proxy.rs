//! Chooses a proxy as `etcdctl` does: `HTTPS_PROXY` applies to every endpoint, with or without TLS,
//! except for this machine and those in `NO_PROXY`.

use std::net::IpAddr;

use cored_client::Proxy;
use hyper_util::client::proxy::matcher::Matcher;

pub fn from_environment(address: &str) -> Result<Option<Proxy>, String> {
    let variable = |name: &str| {
        let values = [name.to_owned(), name.to_lowercase()].map(|name| std::env::var(name).ok());
        values.into_iter().flatten().find(|value| !value.is_empty())
    };
    match variable("HTTPS_PROXY") {
        Some(url) => choose(&url, &variable("NO_PROXY").unwrap_or_default(), address),
        None => Ok(None),
    }
}

fn choose(url: &str, exceptions: &str, address: &str) -> Result<Option<Proxy>, String> {
    let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
    let ip = host.trim_matches(['[', ']']).parse::<IpAddr>();
    if host == "localhost" || ip.is_ok_and(|ip| ip.is_loopback()) {
        return Ok(None);
    }
    // Go also accepts an exception with a port, and `*.domain`.
    let own_port = format!(":{port}");
    let exceptions = exceptions.split(',').map(str::trim).map(|exception| {
        let exception = exception.strip_suffix(&own_port).unwrap_or(exception);
        exception.strip_prefix("*.").unwrap_or(exception).trim_matches(['[', ']'])
    });
    let exceptions = exceptions.collect::<Vec<_>>().join(",");
    // The URL may have a password, so the error does not repeat it.
    let invalid = || "HTTPS_PROXY is not an http:// URL".to_owned();
    let matcher =
        Matcher::builder().https(url).no(exceptions).build_strict().map_err(|_| invalid())?;
    let target =
        format!("https://{address}").parse().map_err(|_| format!("invalid address {address:?}"))?;
    let Some(found) = matcher.intercept(&target) else { return Ok(None) };
    let (Some("http"), Some(host)) = (found.uri().scheme_str(), found.uri().host()) else {
        return Err(invalid());
    };
    Ok(Some(Proxy {
        address: format!("{host}:{}", found.uri().port_u16().unwrap_or(80)),
        authorization: found.basic_auth().and_then(|it| it.to_str().ok()).map(str::to_owned),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exceptions_are_those_of_go() {
        let exceptions = "a.test, *.b.test,c.test:2379,10.1.0.0/16,[fd00::1]:2379";
        let is_proxied =
            |address| choose("proxy:3128", exceptions, address).expect("valid").is_some();
        let direct = "localhost:1 [::1]:1 a.test:1 x.a.test:1 x.b.test:1 c.test:2379 10.1.2.3:1 [fd00::1]:2379";
        assert_eq!(direct.split(' ').find(|address| is_proxied(address)), None);
        assert!(["xa.test:1", "c.test:1", "10.2.0.1:1"].into_iter().all(is_proxied));
        assert_eq!(choose("proxy:3128", "*", "a.test:1"), Ok(None));
        assert!(choose("socks5://proxy", "", "a.test:1").is_err());
    }
}
