//! Why a connection could not be established, and what an operator can do about it.

use std::io;

use cored_conditions::{Finding, Kind};
use cored_config::tls::Pair;
use cored_handshake::Rejection;
use cored_net::tls::{self, CertificateFault, Check, Purpose};
use rustls::{AlertDescription, InvalidMessage};

/// What a disconnection proves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Cause {
    /// Nothing: a proxy may have closed the connection, or the network may be down.
    Unknown,
    /// The member's address has rejected a connection, or the member has restarted.
    Exit,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// The peer accepted us, but we rejected it.
    #[error("rejected the member at this address as if it had connected: {0}")]
    Rejects(Rejection),
    #[error("the other side is not a member of a cored cluster")]
    NotAHello,
    #[error(
        "an HTTP server responds at this address, such as a proxy, an ingress, a service mesh or a \
         client port. Members do not speak HTTP to each other, so a proxy between them must forward \
         plain TCP"
    )]
    Http,
    #[error(
        "the other side is etcd, and cored cannot be in one cluster with etcd, not even as a learner. \
         To move from etcd, start a new cluster with --follow, as the migration guide describes: \
         docs/migration.md"
    )]
    Etcd,
    #[error("the other side does not use TLS, but the peer URL has https://")]
    NotTls,
    #[error("the other side uses TLS, but the peer URL has http://")]
    UsesTls,
    #[error("the accepting side requires a peer certificate, and the connecting side has none")]
    NoCertificate,
    #[error(transparent)]
    Certificate(#[from] CertificateFault),
    /// What the other side has sent in place of its hello. [`Error::explain`] turns it into a fault.
    #[error("the other side rejects this member's certificate: {1}")]
    SourceAddress(Check, String),
    #[error("cannot resolve {host}: {source}")]
    Lookup { host: String, source: io::Error },
    #[error(
        "the other side accepted the connection, but timed out before it identified itself; it may \
         be stalled, or be an HTTP proxy that waits for a request"
    )]
    Silent,
    #[error(
        "the other side closed the connection before it identified itself; its log may have the \
         reason"
    )]
    Closed,
    /// This member's own files are unusable.
    #[error(transparent)]
    Files(#[from] tls::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// An [`Error`], as a condition reports it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Diagnosis {
    pub(super) text: String,
    /// For a [rejection](Error::is_rejection), what is at fault, such as a certificate. It is the same
    /// on all members that are affected, so that `coredctl` can report the fault once.
    pub(super) fault: Option<String>,
    /// Replaces the next step of the condition.
    pub(super) advice: Option<&'static str>,
}

impl Diagnosis {
    /// `context` says who has failed to connect to whom. `peer` is the subject unless a fault is known.
    pub(super) fn finding(&self, context: &str, peer: u64) -> Finding {
        let cause = format!("{context}: {}", self.text);
        let finding = match &self.fault {
            Some(fault) => Finding::about(Kind::PeerRejected, fault, cause),
            None => Finding::about(Kind::MemberUnreachable, format!("{peer:016x}"), cause),
        };
        Finding { advice: self.advice, ..finding }
    }
}

impl Error {
    /// Replaces an error of TLS with what it shows. `own` is the certificate that this member has
    /// presented on the connection, for `purpose`.
    pub(super) fn explain(self, own: Option<&Pair>, purpose: Purpose) -> Error {
        let explained = match &self {
            Error::Io(error) => explain_io(error, own, purpose),
            Error::SourceAddress(check, detail) => own
                .and_then(|own| CertificateFault::of_source_address(own, *check, detail.clone()))
                .map(Error::from),
            _ => None,
        };
        explained.unwrap_or(self)
    }

    pub(super) fn diagnosis(&self) -> Diagnosis {
        let fault = self.is_rejection().then(|| self.fault());
        Diagnosis { text: self.to_string(), fault, advice: self.advice() }
    }

    fn fault(&self) -> String {
        match self {
            Error::Certificate(fault) => fault.subject(),
            Error::Rejected(rejection) | Error::Rejects(rejection) => format!("{rejection:?}"),
            Error::NotTls | Error::UsesTls => "the scheme of a peer URL".to_owned(),
            Error::Http => "an HTTP server".to_owned(),
            Error::Etcd => "etcd".to_owned(),
            _ => self.to_string(),
        }
    }

    fn advice(&self) -> Option<&'static str> {
        Some(match self {
            Error::Certificate(fault) => return advice_for(fault.check),
            Error::NoCertificate => "Give every member `--peer-cert-file` and `--peer-key-file`.",
            Error::NotTls | Error::UsesTls => {
                "Use the same scheme in a member's peer URL and in its `--listen-peer-urls`."
            }
            Error::Etcd => "Run either cored or etcd at all peer URLs of a cluster.",
            Error::Lookup { .. } => "Check the host name in that peer URL, and its DNS records.",
            Error::Closed | Error::Silent => {
                "The cause is unknown, but something accepts connections at that peer URL. Check \
                 that the member runs, read its log, and check any proxy in between."
            }
            _ => return None,
        })
    }

    /// Whether the other side was reached, and TLS or the handshake rejected the connection.
    pub(super) fn is_rejection(&self) -> bool {
        match self {
            // Members learn of a change of the membership one after the other.
            Error::Rejected(Rejection::UnknownMember | Rejection::Unlisted)
            | Error::Rejects(Rejection::UnknownMember | Rejection::Unlisted) => false,
            Error::Rejected(Rejection::Applicant) => false,
            Error::Rejected(_) | Error::Rejects(_) | Error::Files(_) => true,
            Error::NotAHello | Error::Http | Error::Etcd => true,
            Error::NotTls | Error::UsesTls | Error::NoCertificate => true,
            Error::Certificate(_) | Error::SourceAddress(..) => true,
            Error::Io(error) => error.kind() == io::ErrorKind::InvalidData,
            Error::Closed | Error::Silent | Error::Lookup { .. } => false,
        }
    }

    /// A proxy in front of an exited member accepts a connection and then closes it, and so does
    /// the kernel for a moment. Silence and local errors prove nothing, and a member that runs can
    /// fail a TLS handshake.
    pub(super) fn cause(&self) -> Cause {
        match self {
            Error::Io(error) if error.kind() != io::ErrorKind::ConnectionRefused => Cause::Unknown,
            Error::Files(_) | Error::Silent | Error::Lookup { .. } => Cause::Unknown,
            Error::NotTls | Error::UsesTls | Error::NoCertificate => Cause::Unknown,
            Error::Certificate(_) | Error::SourceAddress(..) => Cause::Unknown,
            _ => Cause::Exit,
        }
    }
}

fn explain_io(error: &io::Error, own: Option<&Pair>, purpose: Purpose) -> Option<Error> {
    let inner = error.get_ref()?;
    if let Some(fault) = inner.downcast_ref::<CertificateFault>() {
        return Some(fault.clone().into());
    }
    match inner.downcast_ref::<rustls::Error>()? {
        rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType) => Some(Error::NotTls),
        rustls::Error::NoCertificatesPresented
        | rustls::Error::AlertReceived(AlertDescription::CertificateRequired) => {
            Some(Error::NoCertificate)
        }
        rustls::Error::AlertReceived(alert) => {
            CertificateFault::of_alert(*alert, own?, purpose).map(Error::from)
        }
        _ => None,
    }
}

fn advice_for(check: Check) -> Option<&'static str> {
    Some(match check {
        Check::SourceAddress => {
            "Add the source address to the member's peer certificate, or a name that resolves to \
             it. Behind NAT, start all members with `--peer-skip-client-san-verification`."
        }
        Check::SourceLookup => {
            "DNS is slow or does not respond on the member that rejects the certificate. Check its \
             nameservers in `/etc/resolv.conf`. A certificate that lists the source address needs \
             no lookup."
        }
        Check::Host => {
            "Add the host of the member's peer URL to its certificate, or correct the URL."
        }
        Check::Issuer => {
            "Add the certificate's CA to `--peer-trusted-ca-file` on all members, or replace the \
             certificate. Its file must also have any intermediate CAs."
        }
        Check::Validity => "Renew the certificate or its CA, or correct the clocks.",
        Check::KeyUsage => "Issue the peer certificate for both serverAuth and clientAuth.",
        Check::Revocation => "Replace the certificate, or correct `--peer-crl-file`.",
        Check::AllowedName => {
            "Replace the certificate, or allow its name in `--peer-cert-allowed-cn` or \
             `--peer-cert-allowed-hostname` on all members."
        }
        Check::Other => return None,
    })
}
