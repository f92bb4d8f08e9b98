//! Certificate names: subject alternative names, and CA name constraints. Follows Go's
//! `crypto/x509`, so the common name never counts as a host.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};

use super::der::{self, Element};

/// A subject alternative name, or a constraint on such names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Name<'a> {
    Dns(&'a str),
    /// 4 or 16 bytes. In a constraint, a mask of the same length follows.
    Ip(&'a [u8]),
    Email(&'a str),
    Uri(&'a str),
}

impl<'a> Name<'a> {
    /// Reads a `GeneralName`. `None` if it is malformed, `Some(None)` for the kinds that Go ignores.
    pub(super) fn of((tag, contents): Element<'a>) -> Option<Option<Name<'a>>> {
        let text = || str::from_utf8(contents).ok().filter(|text| text.is_ascii());
        Some(match tag {
            0x81 => Some(Name::Email(text()?)),
            0x82 => Some(Name::Dns(text()?)),
            0x86 => Some(Name::Uri(text()?)),
            0x87 => Some(Name::Ip(contents)),
            _ => None,
        })
    }

    pub(super) fn is_well_formed(&self) -> bool {
        match self {
            Name::Dns(_) | Name::Email(_) => true,
            Name::Uri(uri) => host_of(uri).is_some(),
            Name::Ip(_) => self.address().is_some(),
        }
    }

    pub(super) fn address(&self) -> Option<IpAddr> {
        let Name::Ip(octets) = *self else { return None };
        let v4 = <[u8; 4]>::try_from(octets).map(IpAddr::from);
        v4.or(<[u8; 16]>::try_from(octets).map(IpAddr::from)).ok().map(|it| it.to_canonical())
    }

    /// The domain that constraints apply to, if there is a valid one.
    fn domain(&self) -> Option<&'a str> {
        let domain = match *self {
            Name::Dns(name) => name,
            Name::Email(address) => mailbox(address)?.1,
            Name::Uri(uri) => {
                let host = host_of(uri)?;
                let is_address = host.contains(':') || host.parse::<IpAddr>().is_ok();
                if host.is_empty() || is_address {
                    return None;
                }
                host
            }
            Name::Ip(_) => return None,
        };
        is_domain(domain).then_some(domain)
    }
}

impl fmt::Display for Name<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self, self.address()) {
            (Name::Dns(text) | Name::Email(text) | Name::Uri(text), _) => {
                text.escape_debug().fmt(out)
            }
            (Name::Ip(_), Some(address)) => address.fmt(out),
            (Name::Ip(octets), None) => write!(out, "{octets:?}"),
        }
    }
}

/// The name constraints of a CA (RFC 5280, 4.2.1.10).
#[derive(Debug)]
pub(super) struct Constraints<'a> {
    permitted: Vec<Name<'a>>,
    excluded: Vec<Name<'a>>,
    /// False if it also constrains name types that Go ignores, in which case the extension must not
    /// be critical.
    pub(super) is_complete: bool,
}

impl<'a> Constraints<'a> {
    /// `None` if the extension is empty or malformed.
    pub(super) fn of(extension: &'a [u8]) -> Option<Constraints<'a>> {
        let lists = der::sequence(extension)?;
        let mut names = [Vec::new(), Vec::new()];
        let mut rest = &lists[..];
        let mut count = 0;
        for (field, names) in (der::FIELD_0..).zip(&mut names) {
            let Some(((_, list), later)) = rest.split_first().filter(|(it, _)| it.0 == field)
            else {
                continue;
            };
            rest = later;
            for base in der::heads(list)? {
                names.extend(Name::of(base)?);
                count += 1;
            }
        }
        let is_valid = |constraint: &Name<'_>| match *constraint {
            Name::Ip(range) => matches!(range.len(), 8 | 32) && is_mask(&range[range.len() / 2..]),
            Name::Email(address) if address.contains('@') => constraint.domain().is_some(),
            Name::Uri(domain) if domain.parse::<IpAddr>().is_ok() => false,
            Name::Dns(domain) | Name::Email(domain) | Name::Uri(domain) => {
                domain != "." && is_domain(domain.strip_prefix('.').unwrap_or(domain))
            }
        };
        let is_valid = rest.is_empty() && count > 0 && names.iter().flatten().all(is_valid);
        let [permitted, excluded] = names;
        let is_complete = permitted.len() + excluded.len() == count;
        is_valid.then_some(Constraints { permitted, excluded, is_complete })
    }

    /// Whether a certificate below the CA may have this name.
    pub(super) fn permit(&self, name: &Name<'_>) -> bool {
        if !matches!(name, Name::Ip(_)) && name.domain().is_none() {
            return false;
        }
        let is_same_kind =
            |it: &&Name<'_>| std::mem::discriminant(*it) == std::mem::discriminant(name);
        let mut permitted = self.permitted.iter().filter(is_same_kind).peekable();
        let mut excluded = self.excluded.iter().filter(is_same_kind);
        (permitted.peek().is_none() || permitted.any(|it| covers(it, name, false)))
            && !excluded.any(|it| covers(it, name, true))
    }
}

/// Whether a constraint covers a name of the same kind. With `partly`, a wildcard name counts as
/// covered if the constraint covers any one host that it matches.
fn covers(constraint: &Name<'_>, name: &Name<'_>, partly: bool) -> bool {
    let domain = name.domain().unwrap_or_default().to_ascii_lowercase();
    match (*constraint, *name) {
        (Name::Ip(range), Name::Ip(address)) => {
            let (network, mask) = range.split_at(range.len() / 2);
            let mut octets = address.iter().zip(network).zip(mask);
            address.len() == network.len() && octets.all(|((a, b), mask)| (a ^ b) & mask == 0)
        }
        (Name::Email(wanted), Name::Email(address)) if wanted.contains('@') => {
            let parts =
                |it| mailbox(it).map(|(local, domain)| (local, domain.to_ascii_lowercase()));
            parts(wanted) == parts(address)
        }
        (Name::Dns(base) | Name::Email(base) | Name::Uri(base), _) => {
            let base = base.to_ascii_lowercase();
            let is_below = domain.strip_suffix(&base).is_some_and(|labels| {
                labels.is_empty() || labels.ends_with('.') || base.starts_with('.')
            });
            let parent = |name: &str| name.split_once('.').map(|(_, parent)| parent.to_owned());
            let overlaps = partly
                && domain.starts_with('*')
                && parent(&domain).is_some_and(|it| Some(it) == parent(&base));
            base.is_empty() || is_below || overlaps
        }
        (Name::Ip(_), _) => false,
    }
}

/// Whether all ones come before all zeros.
fn is_mask(mask: &[u8]) -> bool {
    let mut rest = mask.iter().skip_while(|octet| **octet == 0xff);
    rest.next().is_none_or(|it| it.leading_ones() == it.count_ones()) && rest.all(|it| *it == 0)
}

/// Splits an address (RFC 5321, 4.1.2) into its local part, without quoting, and its domain.
fn mailbox(address: &str) -> Option<(String, &str)> {
    let quoted = address.strip_prefix('"');
    let mut characters = quoted.unwrap_or(address).chars();
    let mut local = String::new();
    loop {
        let next = match (characters.next()?, quoted) {
            ('"', Some(_)) if characters.next()? == '@' => break,
            ('@', None) if local.split('.').all(|atom| !atom.is_empty()) => break,
            ('\\', _) => characters.next()?,
            (next, Some(_)) if next != '"' && next != '\t' => next,
            (next, None) if next.is_ascii_graphic() && !"\"(),:;<>@[]".contains(next) => next,
            _ => return None,
        };
        if "\0\n\r".contains(next) {
            return None;
        }
        local.push(next);
    }
    Some((local, characters.as_str()))
}

/// The host of a URI, without port and brackets, or "" if it has none. `None` if Go's `url.Parse`
/// would reject the URI, or the host is no valid domain.
fn host_of(uri: &str) -> Option<&str> {
    let is_escaped = |text: &str| {
        let is_code = |code: &[u8]| code.iter().all(u8::is_ascii_hexdigit);
        text.split('%').skip(1).all(|rest| rest.as_bytes().get(..2).is_some_and(is_code))
    };
    let has_only = |text: &str, others: &str| {
        text.chars().all(|it| it.is_ascii_alphanumeric() || others.contains(it))
    };
    let (uri, fragment) = uri.split_once('#').unwrap_or((uri, ""));
    if uri.contains(|it: char| it.is_ascii_control()) || !is_escaped(fragment) {
        return None;
    }
    let uri = uri.split('?').next()?;
    let rest = match uri.split_once(':').filter(|(scheme, _)| !scheme.contains('/')) {
        None => uri,
        Some((scheme, _)) if !scheme.starts_with(char::is_alphabetic) => return None,
        Some((scheme, _)) if !has_only(scheme, "+-.") => return None,
        Some((_, opaque)) if !opaque.starts_with('/') => return Some(""),
        Some((_, rest)) => rest,
    };
    let authority = rest.strip_prefix("//").unwrap_or("").split('/').next()?;
    let (user, address) = authority.rsplit_once('@').unwrap_or(("", authority));
    let (host, port) = match address.strip_prefix('[') {
        Some(literal) => literal.split_once(']').filter(|it| it.0.parse::<Ipv6Addr>().is_ok())?,
        None => {
            let (host, port) = address.split_at(address.find(':').unwrap_or(address.len()));
            if !has_only(host, "-._~!$&'()*+,;=<>\"") || !is_domain(host) {
                return None;
            }
            (host, port)
        }
    };
    let is_number = |digits: &str| digits.bytes().all(|it| it.is_ascii_digit());
    let is_port = port.is_empty() || port.strip_prefix(':').is_some_and(is_number);
    (is_port && is_escaped(rest) && has_only(user, "-._~!$&'()*+,;=:%@")).then_some(host)
}

/// Whether a name is empty, or consists of labels of printable ASCII.
fn is_domain(name: &str) -> bool {
    let is_label = |label: &str| !label.is_empty() && label.bytes().all(|it| it.is_ascii_graphic());
    name.is_empty() || name.split('.').all(is_label)
}
