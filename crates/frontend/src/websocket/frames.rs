//! The frames of WebSocket (RFC 6455). Data is decoded while it arrives, so a frame needs no memory of its size.
//!
//! ```text
//! offset  size     field
//!      0     1     end of the message (1 bit), reserved (3), kind (4)
//!      1     1     masked (1 bit), length (7)
//!      2  0/2/8    longer lengths, big-endian; the field before is 126 or 127 then
//!           0/4    mask: frames of clients have one
//!                  payload
//! ```

use bytes::{Buf as _, Bytes, BytesMut};

const LAST: u8 = 0x80;
const MASKED: u8 = 0x80;
const CONTINUATION: u8 = 0;
const TEXT: u8 = 1;
const BINARY: u8 = 2;
const CLOSE: u8 = 8;
const PING: u8 = 9;
const PONG: u8 = 10;

/// Longest payload of a ping, a pong or a close frame.
const CONTROL_BYTES_MAX: usize = 125;

/// The reasons to close a connection that this server gives or returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reason {
    /// All answers were sent, or the client has closed the connection.
    Normal = 1000,
    /// The client has violated the protocol.
    Protocol = 1002,
}

/// A frame that is no part of a message.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Control {
    Close,
    Ping(Bytes),
    Pong,
}

/// The client has violated the protocol.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Violation;

/// Decodes the frames of a client.
#[derive(Debug, Default)]
pub(super) struct Decoder {
    /// The data frame whose payload is arriving.
    frame: Option<Data>,
    /// A message has begun, and its last frame has not.
    in_message: bool,
}

#[derive(Debug)]
struct Data {
    left: u64,
    mask: [u8; 4],
    is_last: bool,
}

impl Decoder {
    /// Removes complete parts from `have` and appends data to `payload`, with a line break after each message. Returns
    /// at the next control frame, or with `None` if more bytes are needed.
    pub(super) fn decode(
        &mut self,
        have: &mut BytesMut,
        payload: &mut BytesMut,
    ) -> Result<Option<Control>, Violation> {
        loop {
            if let Some(data) = &mut self.frame {
                let count = have.len().min(usize::try_from(data.left).unwrap_or(usize::MAX));
                unmask(&mut have[..count], &mut data.mask);
                payload.extend_from_slice(&have[..count]);
                have.advance(count);
                data.left -= count as u64;
                if data.left > 0 {
                    return Ok(None);
                }
                if data.is_last {
                    payload.extend_from_slice(b"\n");
                }
                self.frame = None;
            }
            let Some((head, len)) = Head::read(have)? else { return Ok(None) };
            if head.kind < CLOSE {
                self.begin(&head)?;
                have.advance(len);
                continue;
            }
            let count = head.payload_bytes as usize;
            if !head.is_last || count > CONTROL_BYTES_MAX {
                return Err(Violation);
            }
            if have.len() < len + count {
                return Ok(None);
            }
            have.advance(len);
            let mut inside = have.split_to(count);
            unmask(&mut inside, &mut { head.mask });
            return match head.kind {
                CLOSE => Ok(Some(Control::Close)),
                PING => Ok(Some(Control::Ping(inside.freeze()))),
                PONG => Ok(Some(Control::Pong)),
                _ => Err(Violation),
            };
        }
    }

    fn begin(&mut self, head: &Head) -> Result<(), Violation> {
        let continues = match head.kind {
            CONTINUATION => true,
            TEXT | BINARY => false,
            _ => return Err(Violation),
        };
        if continues != self.in_message {
            return Err(Violation);
        }
        self.in_message = !head.is_last;
        self.frame =
            Some(Data { left: head.payload_bytes, mask: head.mask, is_last: head.is_last });
        Ok(())
    }
}

struct Head {
    kind: u8,
    is_last: bool,
    payload_bytes: u64,
    mask: [u8; 4],
}

impl Head {
    /// The header at the beginning of `bytes`, and its length. `None` if it is not complete.
    fn read(mut bytes: &[u8]) -> Result<Option<(Head, usize)>, Violation> {
        let whole = bytes.len();
        let Some(&[first, second]) = bytes.first_chunk() else { return Ok(None) };
        bytes.advance(2);
        // No extension uses the reserved bits, and clients must mask.
        if first & 0x70 != 0 || second & MASKED == 0 {
            return Err(Violation);
        }
        let short = second & !MASKED;
        let len_bytes = match short {
            126 => 2,
            127 => 8,
            _ => 0,
        };
        if bytes.len() < len_bytes + 4 {
            return Ok(None);
        }
        let payload_bytes = match short {
            126 => u64::from(bytes.get_u16()),
            127 => bytes.get_u64(),
            short => u64::from(short),
        };
        let mask = bytes.get_u32().to_be_bytes();
        let (kind, is_last) = (first & 0xf, first & LAST != 0);
        Ok(Some((Head { kind, is_last, payload_bytes, mask }, whole - bytes.len())))
    }
}

/// Decodes a part of a payload, and rotates the mask for the next part.
fn unmask(bytes: &mut [u8], mask: &mut [u8; 4]) {
    for (byte, mask) in bytes.iter_mut().zip(mask.iter().cycle()) {
        *byte ^= mask;
    }
    mask.rotate_left(bytes.len() % 4);
}

/// Encodes the messages of this server: one for each line of an answer. A long line becomes several frames.
#[derive(Debug, Default)]
pub(super) struct Encoder {
    in_message: bool,
}

impl Encoder {
    /// Appends the frames of `text` to `out`. `is_disconnect` is whether the answer ends with it.
    pub(super) fn encode(&mut self, text: &[u8], is_end: bool, out: &mut Vec<u8>) {
        for line in text.split_inclusive(|byte| *byte == b'\n') {
            let (line, is_whole) = match line.strip_suffix(b"\n") {
                Some(line) => (line, true),
                None => (line, is_end),
            };
            self.put(line, is_whole, out);
        }
    }

    /// Ends a message whose last frame could not be known as such.
    pub(super) fn finish(&mut self, out: &mut Vec<u8>) {
        if self.in_message {
            self.put(b"", true, out);
        }
    }

    fn put(&mut self, part: &[u8], is_last: bool, out: &mut Vec<u8>) {
        let kind = if self.in_message { CONTINUATION } else { TEXT };
        put_head(if is_last { kind | LAST } else { kind }, part.len(), out);
        out.extend_from_slice(part);
        self.in_message = !is_last;
    }
}

/// Appends the answer to a ping.
pub(super) fn pong(payload: &[u8], out: &mut Vec<u8>) {
    put_head(LAST | PONG, payload.len(), out);
    out.extend_from_slice(payload);
}

pub(super) fn ping(out: &mut Vec<u8>) {
    put_head(LAST | PING, 0, out);
}

pub(super) fn close(reason: Reason, out: &mut Vec<u8>) {
    put_head(LAST | CLOSE, 2, out);
    out.extend_from_slice(&(reason as u16).to_be_bytes());
}

fn put_head(first: u8, len: usize, out: &mut Vec<u8>) {
    out.push(first);
    match len {
        0..=125 => out.push(len as u8),
        126..=0xffff => {
            out.push(126);
            out.extend_from_slice(&(len as u16).to_be_bytes());
        }
        _ => {
            out.push(127);
            out.extend_from_slice(&(len as u64).to_be_bytes());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A frame of a client.
    fn masked(first: u8, payload: &[u8]) -> Vec<u8> {
        let mut frame = Vec::new();
        put_head(first, payload.len(), &mut frame);
        frame[1] |= MASKED;
        let mask = [1, 2, 3, 255];
        frame.extend_from_slice(&mask);
        let begun = frame.len();
        frame.extend_from_slice(payload);
        unmask(&mut frame[begun..], &mut { mask });
        frame
    }

    fn decode(pieces: &[&[u8]]) -> Result<(String, Vec<Control>), Violation> {
        let (mut decoder, mut have) = (Decoder::default(), BytesMut::new());
        let (mut payload, mut controls) = (BytesMut::new(), Vec::new());
        for piece in pieces {
            have.extend_from_slice(piece);
            while let Some(control) = decoder.decode(&mut have, &mut payload)? {
                controls.push(control);
            }
        }
        assert!(have.len() < 14 + CONTROL_BYTES_MAX, "data is decoded at once");
        Ok((String::from_utf8(payload.to_vec()).expect("text"), controls))
    }

    #[test]
    fn messages_are_the_same_wherever_they_are_cut() {
        let long = "x".repeat(70_000);
        let bytes = [
            masked(LAST | TEXT, b"one"),
            masked(BINARY, b"two, "),
            masked(LAST | PING, b"there?"),
            masked(CONTINUATION, &[b'y'; 300]),
            masked(LAST, b""),
            masked(LAST | TEXT, long.as_bytes()),
            masked(LAST | PONG, b""),
            masked(LAST | CLOSE, b"\x03\xe8"),
        ]
        .concat();
        let expected = (
            format!("one\ntwo, {}\n{long}\n", "y".repeat(300)),
            vec![Control::Ping("there?".into()), Control::Pong, Control::Close],
        );
        assert_eq!(decode(&[&bytes]), Ok(expected));
        let whole = decode(&[&bytes]).expect("well-formed");
        for at in (0..400).chain(70_300..bytes.len()) {
            assert_eq!(decode(&[&bytes[..at], &bytes[at..]]).as_ref(), Ok(&whole), "cut at {at}");
        }
        assert_eq!(decode(&bytes.chunks(7).collect::<Vec<_>>()), Ok(whole));
    }

    #[test]
    fn violations_are_noticed_at_the_header() {
        for frame in [
            masked(LAST | 0x40 | TEXT, b"compressed"),
            masked(LAST, b"continues nothing"),
            masked(LAST | 3, b"an unknown kind"),
            masked(LAST | 11, b""),
            masked(PING, b"in parts"),
            masked(LAST | PING, &[0; 126])[..8].to_vec(),
            [masked(TEXT, b"begun"), masked(TEXT, b"and begun again")].concat(),
            b"\x81\x01x".to_vec(),
        ] {
            assert_eq!(decode(&[&frame]), Err(Violation), "{frame:?}");
        }
    }

    #[test]
    fn each_line_of_an_answer_is_a_message() {
        let (mut encoder, mut out) = (Encoder::default(), Vec::new());
        encoder.encode(b"a\nbc\n", false, &mut out);
        assert_eq!(out, b"\x81\x01a\x81\x02bc");
        out.clear();
        encoder.encode(b"whole", true, &mut out);
        assert_eq!(out, b"\x81\x05whole");
        out.clear();
        encoder.encode(b"in", false, &mut out);
        encoder.encode(b" parts", false, &mut out);
        encoder.finish(&mut out);
        encoder.finish(&mut out);
        assert_eq!(out, b"\x01\x02in\x00\x06 parts\x80\x00");
        out.clear();
        encoder.encode(&[b'x'; 0x1_0000], true, &mut out);
        assert_eq!(out[..10], *b"\x81\x7f\0\0\0\0\0\x01\0\0");
        out.clear();
        close(Reason::Normal, &mut out);
        assert_eq!(out, b"\x88\x02\x03\xe8");
    }
}
