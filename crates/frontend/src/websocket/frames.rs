//! Streams WebSocket messages (RFC 6455) in both directions. `tungstenite` parses and formats the
//! frame headers. Payloads are forwarded as they arrive, so neither a frame nor a message is ever
//! buffered whole, and the gateway's size limit and memory budget apply unchanged.

use std::io::Cursor;

use bytes::{Buf as _, Bytes, BytesMut};
use tungstenite::protocol::frame::FrameHeader;
use tungstenite::protocol::frame::coding::{CloseCode, Control, Data, OpCode};

/// Maximum payload of a ping, pong or close frame.
const CONTROL_BYTES_MAX: u64 = 125;

/// The client violated the protocol.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Violation;

/// Decodes a client's frames.
#[derive(Debug, Default)]
pub(super) struct Decoder {
    frame: Option<PartialFrame>,
    /// Whether the next data frame must be a continuation.
    in_message: bool,
}

/// A data frame whose payload is still arriving.
#[derive(Debug)]
struct PartialFrame {
    remaining_bytes: u64,
    mask: [u8; 4],
    is_final: bool,
}

impl Decoder {
    /// Consumes `input` and appends message data to `payload`, with a newline after each message.
    /// Returns the next control frame with its payload, or `None` if more input is needed.
    pub(super) fn decode(
        &mut self,
        input: &mut BytesMut,
        payload: &mut BytesMut,
    ) -> Result<Option<(Control, Bytes)>, Violation> {
        loop {
            if let Some(frame) = &mut self.frame {
                let count = frame.remaining_bytes.min(input.len() as u64) as usize;
                unmask(&mut input[..count], &mut frame.mask);
                payload.extend_from_slice(&input[..count]);
                input.advance(count);
                frame.remaining_bytes -= count as u64;
                if frame.remaining_bytes > 0 {
                    return Ok(None);
                }
                if frame.is_final {
                    payload.extend_from_slice(b"\n");
                }
                self.frame = None;
            }
            let mut cursor = Cursor::new(&input[..]);
            let header = FrameHeader::parse(&mut cursor).map_err(|_| Violation)?;
            let Some((header, len)) = header else { return Ok(None) };
            let header_len = cursor.position() as usize;
            let is_final = header.is_final;
            // Clients must mask, and no extension that uses the reserved bits is negotiated.
            if header.rsv1 || header.rsv2 || header.rsv3 {
                return Err(Violation);
            }
            let mut mask = header.mask.ok_or(Violation)?;
            match header.opcode {
                OpCode::Data(data) if (data == Data::Continue) == self.in_message => {
                    input.advance(header_len);
                    self.in_message = !is_final;
                    self.frame = Some(PartialFrame { remaining_bytes: len, mask, is_final });
                }
                OpCode::Control(control) if is_final && len <= CONTROL_BYTES_MAX => {
                    if input.len() < header_len + len as usize {
                        return Ok(None);
                    }
                    input.advance(header_len);
                    let mut content = BytesMut::from(&input[..len as usize]);
                    input.advance(len as usize);
                    unmask(&mut content, &mut mask);
                    return Ok(Some((control, content.freeze())));
                }
                _ => return Err(Violation),
            }
        }
    }
}

/// Unmasks a chunk of a payload, and rotates the mask for the next chunk.
fn unmask(bytes: &mut [u8], mask: &mut [u8; 4]) {
    for (byte, mask) in bytes.iter_mut().zip(mask.iter().cycle()) {
        *byte ^= mask;
    }
    mask.rotate_left(bytes.len() % 4);
}

/// Appends the header of a frame with `len_bytes` of a text message.
pub(super) fn text_header(len_bytes: usize, is_first: bool, is_final: bool, out: &mut Vec<u8>) {
    let data = if is_first { Data::Text } else { Data::Continue };
    put_header(OpCode::Data(data), is_final, len_bytes, out);
}

pub(super) fn control(control: Control, payload: &[u8], out: &mut Vec<u8>) {
    put_header(OpCode::Control(control), true, payload.len(), out);
    out.extend_from_slice(payload);
}

pub(super) fn close(code: CloseCode, out: &mut Vec<u8>) {
    control(Control::Close, &u16::from(code).to_be_bytes(), out);
}

fn put_header(opcode: OpCode, is_final: bool, len_bytes: usize, out: &mut Vec<u8>) {
    let header = FrameHeader { opcode, is_final, ..FrameHeader::default() };
    header.format(len_bytes as u64, out).expect("a Vec grows");
}

#[cfg(test)]
mod tests {
    use super::*;

    const LAST: u8 = 0x80;
    const CONTINUATION: u8 = 0;
    const TEXT: u8 = 1;
    const BINARY: u8 = 2;
    const CLOSE: u8 = 8;
    const PING: u8 = 9;
    const PONG: u8 = 10;

    /// Builds a client frame whose first byte is `first`.
    fn masked(first: u8, payload: &[u8]) -> Vec<u8> {
        let (mut frame, mask) = (Vec::new(), [1, 2, 3, 255]);
        let header = FrameHeader { mask: Some(mask), ..FrameHeader::default() };
        header.format(payload.len() as u64, &mut frame).expect("a Vec grows");
        frame[0] = first;
        let start = frame.len();
        frame.extend_from_slice(payload);
        unmask(&mut frame[start..], &mut { mask });
        frame
    }

    fn decode(chunks: &[&[u8]]) -> Result<(String, Vec<(Control, Bytes)>), Violation> {
        let (mut decoder, mut input) = (Decoder::default(), BytesMut::new());
        let (mut payload, mut controls) = (BytesMut::new(), Vec::new());
        for chunk in chunks {
            input.extend_from_slice(chunk);
            while let Some(control) = decoder.decode(&mut input, &mut payload)? {
                controls.push(control);
            }
        }
        assert!(input.len() < 14 + CONTROL_BYTES_MAX as usize, "data is not buffered");
        Ok((String::from_utf8(payload.to_vec()).expect("text"), controls))
    }

    #[test]
    fn messages_are_decoded_regardless_of_chunk_boundaries() {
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
            vec![
                (Control::Ping, "there?".into()),
                (Control::Pong, Bytes::new()),
                (Control::Close, Bytes::from_static(b"\x03\xe8")),
            ],
        );
        assert_eq!(decode(&[&bytes]), Ok(expected));
        let whole = decode(&[&bytes]).expect("well-formed");
        for at in (0..400).chain(70_300..bytes.len()) {
            assert_eq!(decode(&[&bytes[..at], &bytes[at..]]).as_ref(), Ok(&whole), "split at {at}");
        }
        assert_eq!(decode(&bytes.chunks(7).collect::<Vec<_>>()), Ok(whole));
    }

    #[test]
    fn violations_are_detected_in_the_header() {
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
}
