//! Differential tests against another HPACK implementation, using random headers and long-lived
//! tables.

use std::rc::Rc;

use super::{Decoder, EncodedHeads, Encoder};
use crate::head::Head;

#[path = "../../tests/connection/choices.rs"]
mod choices;
use choices::Choices;

type Fields = Vec<(Vec<u8>, Vec<u8>)>;

fn number(out: &mut Vec<u8>, kind: u8, bits: u32, value: usize) {
    let prefix_max = (1 << bits) - 1;
    if value < prefix_max {
        return out.push(kind | value as u8);
    }
    out.push(kind | prefix_max as u8);
    let mut rest = value - prefix_max;
    while rest >= 128 {
        out.push(rest as u8 | 128);
        rest >>= 7;
    }
    out.push(rest as u8);
}

/// Appends a string literal. Huffman-coded ones are mostly random bytes: both decoders must agree
/// on their validity and value.
fn string(choices: &mut Choices<'_>, out: &mut Vec<u8>) {
    const WORDS: [&[u8]; 5] = [b"te", b"trailers", b"grpc-timeout", b"4999m", b""];
    let text = match choices.below(4) {
        0 => {
            let len = choices.below(6);
            let text: Vec<u8> = (0..len)
                .map(|_| if choices.below(3) == 0 { 255 } else { choices.byte() })
                .collect();
            number(out, 128, 7, len);
            return out.extend(text);
        }
        1 => vec![choices.byte(); choices.below(300)],
        _ => WORDS[choices.below(WORDS.len())].to_vec(),
    };
    number(out, 0, 7, text.len());
    out.extend(text);
}

fn block(choices: &mut Choices<'_>) -> Vec<u8> {
    let mut out = Vec::new();
    if choices.below(10) == 0 {
        number(&mut out, 0x20, 5, choices.below(4097));
        // The other implementation rejects a block that contains only a size update.
        out.push(0x82);
    }
    for _ in 0..choices.below(8) {
        let index = choices.below(75);
        let (kind, bits) = [(0x80, 7), (0x40, 6), (0, 4), (0x10, 4)][choices.below(4)];
        let index = if kind != 0x80 && choices.below(2) == 0 { 0 } else { index };
        number(&mut out, kind, bits, index);
        if kind != 0x80 {
            if index == 0 {
                string(choices, &mut out);
            }
            string(choices, &mut out);
        }
    }
    out
}

fn other(decoder: &mut loona_hpack::Decoder<'_>, block: &[u8]) -> Option<Fields> {
    let mut fields = Vec::new();
    let decoded =
        decoder.decode_with_cb(block, |name, value| fields.push((name.to_vec(), value.to_vec())));
    decoded.is_ok().then_some(fields)
}

fn fields(head: &Head) -> Fields {
    head.iter().map(|(name, value)| (name.to_vec(), value.to_vec())).collect()
}

#[test]
fn decoder_matches_the_reference_implementation() {
    choices::repeat(1_000, |choices| {
        let (mut own, mut theirs) = (Decoder::default(), loona_hpack::Decoder::new());
        theirs.set_max_allowed_table_size(4096);
        for _ in 0..30 {
            let block = block(choices);
            let mut head = Head::default();
            let decoded = own.decode(&block, &mut head, usize::MAX).is_ok().then(|| fields(&head));
            assert_eq!(decoded, other(&mut theirs, &block), "{block:02x?}");
            if decoded.is_none() {
                return;
            }
        }
    });
}

#[test]
fn reference_implementation_decodes_our_encoding() {
    choices::repeat(100, |choices| {
        let (mut encoder, mut theirs) = (Encoder::default(), loona_hpack::Decoder::new());
        let head = |at: usize| {
            let head = if at.is_multiple_of(3) { Head::default() } else { Head::repeated() };
            let head = head.with(":status", if at.is_multiple_of(2) { "200" } else { "404" });
            Rc::new(head.with(format!("name-{at}"), "v".repeat(at * at)).with("grpc-status", "0"))
        };
        let mut known = EncodedHeads::default();
        let heads: Vec<_> = (0..30).map(head).collect();
        for _ in 0..200 {
            if choices.below(50) == 0 {
                encoder.set_size_max(choices.below(5000));
            }
            let at = choices.below(heads.len());
            let mut block = Vec::new();
            encoder.encode(&heads[at], &mut known, &mut block);
            assert_eq!(other(&mut theirs, &block), Some(fields(&heads[at])));
        }
    });
}

#[test]
fn a_table_that_turns_over_keeps_its_fields_in_bounded_memory() {
    choices::repeat(20, |choices| {
        let mut encoder = loona_hpack::Encoder::new();
        let mut decoder = Decoder::default();
        for _ in 0..1000 {
            let number = choices.below(150);
            // One of them is larger than the table.
            let value_bytes = if number == 0 { 20_000 } else { number % 40 };
            let field = (format!("name-{number}").into_bytes(), vec![number as u8; value_bytes]);
            let block = encoder.encode([(&field.0[..], &field.1[..])]);
            let mut head = Head::default();
            decoder.decode(&block, &mut head, usize::MAX).expect("it is valid");
            assert_eq!(fields(&head), [field]);
            assert!(decoder.memory_bytes() <= 12 << 10);
        }
    });
}

#[test]
fn copying_of_long_names_is_bounded() {
    let mut decoder = Decoder::default();
    let mut decode = |block: &[u8]| decoder.decode(block, &mut Head::default(), 8 << 10);
    let name = [&[0x40, 0x7f, 0x81, 0x0b][..], &[b'n'; 1536], &[0]].concat();
    assert!(decode(&name).is_ok());
    assert!(decode(&[0x7e, 0].repeat(4)).is_ok());
    assert!(decode(&[0x7e, 0].repeat(100)).is_err());
}

#[test]
fn repeated_headers_encode_to_a_few_bytes() {
    let head = Head::repeated().with(":status", "200").with("content-type", "application/grpc");
    let (head, mut encoder) = (Rc::new(head), Encoder::default());
    let mut known = EncodedHeads::default();
    let mut encoded = || {
        let mut block = Vec::new();
        encoder.encode(&head, &mut known, &mut block);
        block.len()
    };
    assert!(encoded() > 10);
    assert_eq!((encoded(), encoded()), (2, 2));
}
