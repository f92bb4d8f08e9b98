//! How bytes fields such as keys and values appear in JSON: as base64 like in etcd, or as text with
//! `?encoding=utf8`.

use cored_api::http::endpoints;
use cored_api::status::{Code, Status};

/// Applies to both the request and its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Encoding {
    Base64,
    Utf8,
}

impl Encoding {
    /// Parses the `encoding` query parameter.
    pub(crate) fn of(query: Option<&str>) -> Result<Encoding, Status> {
        match endpoints::values(query.unwrap_or_default(), "encoding").next().as_deref() {
            None | Some("base64") => Ok(Encoding::Base64),
            Some("utf8" | "utf-8") => Ok(Encoding::Utf8),
            Some(other) => {
                Err(invalid(format!("unknown encoding {other:?}: use \"utf8\" or \"base64\"")))
            }
        }
    }
}

pub(crate) fn invalid(text: String) -> Status {
    Status { code: Code::InvalidArgument, message: text.into() }
}
