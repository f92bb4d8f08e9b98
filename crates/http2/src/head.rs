//! Header lists and their validation.

use std::fmt;
use std::rc::Rc;

/// The header with gRPC's deadline. It differs in every request of a client, while the others stay
/// the same, so it is kept apart from them; see [`NewRequest`](crate::NewRequest).
pub const TIMEOUT_HEADER: &str = "grpc-timeout";

/// An ordered list of headers or trailers. Names are lowercase; pseudo-header names start with a
/// colon.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Head {
    /// All names and values, concatenated.
    text: Vec<u8>,
    /// End offsets in `text` of each field's name and value.
    ends: Vec<(u32, u32)>,
    pub(crate) is_repeated: bool,
    /// The parsed `content-length` of a received header list.
    pub(crate) content_length: Option<u64>,
}

/// The headers with which a client opens a stream. All requests of a connection must use the same
/// variant, because only one encoder can track the peer's HPACK table.
#[derive(Clone, Copy)]
pub enum RequestHead<'a> {
    Fields(&'a Rc<Head>),
    /// Appends an HPACK block. It is called once, when the stream opens.
    Encoded(&'a dyn Fn(&mut Vec<u8>)),
}

impl<'a> From<&'a Rc<Head>> for RequestHead<'a> {
    fn from(head: &'a Rc<Head>) -> Self {
        RequestHead::Fields(head)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HeadRole {
    Request,
    Response,
    Trailers,
}

/// The header list violates RFC 9113.
#[derive(Debug)]
pub(crate) struct MalformedHead;

impl Head {
    /// The memory for all fields.
    pub fn len_bytes(&self) -> usize {
        self.text.len() + size_of_val(&self.ends[..])
    }

    pub fn field_count(&self) -> usize {
        self.ends.len()
    }

    /// Creates a header list that will be sent often enough to be worth indexing in the peer's
    /// HPACK table. It must not contain secrets: an attacker could infer the table's contents from
    /// the length of encrypted headers.
    pub fn repeated() -> Head {
        Head { is_repeated: true, ..Head::default() }
    }

    /// Returns a copy that stays out of the HPACK table, for adding one-off fields.
    pub fn extended(&self) -> Head {
        Head { is_repeated: false, ..self.clone() }
    }

    /// Adds a field. The name must be lowercase.
    pub fn with(mut self, name: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Head {
        self.add(name.as_ref(), value.as_ref());
        self
    }

    #[inline]
    pub fn add(&mut self, name: &[u8], value: &[u8]) {
        self.text.extend_from_slice(name);
        let name_end = self.text.len() as u32;
        self.text.extend_from_slice(value);
        self.ends.push((name_end, self.text.len() as u32));
    }

    /// Like [`Head::add`], for a name that is directly followed by its value.
    #[inline]
    pub(crate) fn add_joined(&mut self, field: &[u8], name_len: usize) {
        let start = self.text.len();
        self.text.extend_from_slice(field);
        self.ends.push(((start + name_len) as u32, self.text.len() as u32));
    }

    pub fn iter(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let mut start = 0;
        self.ends.iter().map(move |&(name_end, end)| {
            let name_end = name_end as usize;
            let end = end as usize;
            let name = &self.text[start..name_end];
            start = end;
            (name, &self.text[name_end..end])
        })
    }

    /// Returns the first value for `name`.
    pub fn get(&self, name: &str) -> Option<&[u8]> {
        self.iter().find(|(own, _)| *own == name.as_bytes()).map(|(_, value)| value)
    }

    pub(crate) fn has_same_fields(&self, other: &Head) -> bool {
        self.text == other.text && self.ends == other.ends
    }

    /// Takes the first value for `name`, and leaves an empty one. Fails if the value is invalid.
    #[inline]
    pub(crate) fn take_value(&mut self, name: &str) -> Result<Option<Box<[u8]>>, MalformedHead> {
        let mut index = 0;
        let mut field_start = 0;
        let (start, end) = loop {
            let Some(&(name_end, end)) = self.ends.get(index) else { return Ok(None) };
            // The lengths rule out most fields, without touching the text.
            if (name_end - field_start) as usize == name.len()
                && self.text[field_start as usize..].starts_with(name.as_bytes())
            {
                break (name_end, end);
            }
            field_start = end;
            index += 1;
        };
        let value = Box::from(&self.text[start as usize..end as usize]);
        check_value(&value)?;
        self.text.copy_within(end as usize.., start as usize);
        self.text.truncate(self.text.len() - value.len());
        self.ends[index].1 = start;
        for (name_end, value_end) in &mut self.ends[index + 1..] {
            *name_end -= end - start;
            *value_end -= end - start;
        }
        Ok(Some(value))
    }

    /// The size as defined in RFC 9113, 10.5.1.
    pub(crate) fn size(&self) -> usize {
        self.text.len() + 32 * self.ends.len()
    }

    pub(crate) fn clear(&mut self) {
        self.text.clear();
        self.ends.clear();
        self.content_length = None;
    }

    /// Validates a received header list (RFC 9113, 8.2 and 8.3) and parses its `content-length`.
    pub(crate) fn check(&mut self, place: HeadRole) -> Result<(), MalformedHead> {
        let mut pseudo = [0_u8; PSEUDO.len()];
        let mut is_regular = false;
        let mut length = None;
        for (name, value) in self.iter() {
            check_value(value)?;
            if name.first() == Some(&b':') {
                let at =
                    PSEUDO.iter().position(|own| own.as_bytes() == name).ok_or(MalformedHead)?;
                pseudo[at] += 1;
                // Only the authority may be empty: clients on Unix sockets send it that way.
                let is_empty = value.is_empty() && at != AUTHORITY;
                if is_regular || is_empty {
                    return Err(MalformedHead);
                }
                continue;
            }
            is_regular = true;
            check_regular(name, value)?;
            if name == b"content-length" {
                let number = std::str::from_utf8(value).ok().and_then(|text| text.parse().ok());
                let number: u64 = number.ok_or(MalformedHead)?;
                if length.replace(number).is_some_and(|other| other != number) {
                    return Err(MalformedHead);
                }
            }
        }
        self.content_length = length;
        let [method, scheme, path, authority, status] = pseudo;
        let is_valid = match place {
            HeadRole::Request => [method, scheme, path, status] == [1, 1, 1, 0] && authority <= 1,
            HeadRole::Response => pseudo == [0, 0, 0, 0, 1],
            HeadRole::Trailers => pseudo == [0; PSEUDO.len()],
        };
        if is_valid { Ok(()) } else { Err(MalformedHead) }
    }
}

const PSEUDO: [&str; 5] = [":method", ":scheme", ":path", ":authority", ":status"];
const AUTHORITY: usize = 3;

fn check_value(value: &[u8]) -> Result<(), MalformedHead> {
    let is_valid = !value.iter().any(|byte| matches!(byte, 0 | b'\r' | b'\n'));
    if is_valid { Ok(()) } else { Err(MalformedHead) }
}

fn check_regular(name: &[u8], value: &[u8]) -> Result<(), MalformedHead> {
    let is_token = |byte: &u8| {
        matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' | b'.')
            || b"!#$%&'*+^`|~".contains(byte)
    };
    // HTTP/1.1's connection-specific headers are forbidden.
    let is_hop_by_hop = matches!(
        name,
        b"connection" | b"proxy-connection" | b"keep-alive" | b"transfer-encoding" | b"upgrade"
    );
    let is_bad_te = name == b"te" && value != b"trailers";
    if !name.is_empty() && name.iter().all(is_token) && !is_hop_by_hop && !is_bad_te {
        Ok(())
    } else {
        Err(MalformedHead)
    }
}

impl fmt::Debug for Head {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = String::from_utf8_lossy;
        f.debug_map().entries(self.iter().map(|(name, value)| (text(name), text(value)))).finish()
    }
}
