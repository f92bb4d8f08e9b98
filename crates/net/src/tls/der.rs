//! Checks that a certificate is in strict DER, and that the parts which Go parses have the structure
//! that it requires. `x509-parser` accepts BER, and ends a list at the first element that it cannot
//! parse, which would drop the name constraints after that element.

const BOOLEAN: u8 = 0x01;
const INTEGER: u8 = 0x02;
const OCTET_STRING: u8 = 0x04;
const OID: u8 = 0x06;
const SEQUENCE: u8 = 0x30;
const SET: u8 = 0x31;
/// `[0]`, constructed. `[1]` is the next number, and so on.
pub(super) const FIELD_0: u8 = 0xa0;
const FIELD_3: u8 = FIELD_0 + 3;

/// Bounds the recursion. A certificate has six levels.
const LEVELS_MAX: usize = 16;

/// A tag and its contents.
pub(super) type Element<'a> = (u8, &'a [u8]);

/// Splits `bytes` into elements. `None` unless each has a one-byte tag and the shortest length.
fn elements(mut bytes: &[u8]) -> Option<Vec<Element<'_>>> {
    let mut found = Vec::new();
    while !bytes.is_empty() {
        let (&[tag, first], rest) = bytes.split_first_chunk()?;
        let (len, rest) = match first {
            ..=0x7f => (usize::from(first), rest),
            0x81..=0x84 => {
                let (digits, rest) = rest.split_at_checked(usize::from(first - 0x80))?;
                let len = digits.iter().fold(0, |len, digit| len << 8 | usize::from(*digit));
                let is_shortest = digits[0] != 0 && len >= 0x80;
                if !is_shortest {
                    return None;
                }
                (len, rest)
            }
            _ => return None,
        };
        let is_long_tag = tag & 0x1f == 0x1f;
        if is_long_tag {
            return None;
        }
        let (contents, rest) = rest.split_at_checked(len)?;
        found.push((tag, contents));
        bytes = rest;
    }
    Some(found)
}

/// The elements inside `element`, which must have this `tag`.
fn children(tag: u8, element: Element<'_>) -> Option<Vec<Element<'_>>> {
    if element.0 != tag {
        return None;
    }
    elements(element.1)
}

/// The elements of the sequence that `bytes` consists of.
pub(super) fn sequence(bytes: &[u8]) -> Option<Vec<Element<'_>>> {
    let [only] = elements(bytes)?[..] else { return None };
    children(SEQUENCE, only)
}

/// The first element of each sequence in `list`.
pub(super) fn heads(list: &[u8]) -> Option<Vec<Element<'_>>> {
    elements(list)?.into_iter().map(|it| children(SEQUENCE, it)?.first().copied()).collect()
}

/// Whether `bytes` is in DER. Does not look into strings, nor into fields other than a
/// certificate's version and extensions.
pub(super) fn is_strict(bytes: &[u8]) -> bool {
    is_strict_within(bytes, LEVELS_MAX, true)
}

fn is_strict_within(bytes: &[u8], levels: usize, opens_fields: bool) -> bool {
    let is_valid = |(tag, contents): Element<'_>| match tag {
        BOOLEAN => matches!(contents, [0 | 0xff]),
        INTEGER => !matches!(contents, [] | [0, ..0x80, ..] | [0xff, 0x80..=0xff, ..]),
        OID => {
            let mut numbers = contents.split_inclusive(|byte| *byte < 0x80);
            contents.last().is_some_and(|last| *last < 0x80) && numbers.all(|it| it[0] != 0x80)
        }
        FIELD_0 | FIELD_3 if !opens_fields => true,
        SEQUENCE | SET | FIELD_0 | FIELD_3 => {
            levels > 0 && is_strict_within(contents, levels - 1, opens_fields)
        }
        _ => true,
    };
    elements(bytes).is_some_and(|all| all.into_iter().all(is_valid))
}

/// Whether every attribute of a subject or issuer is a valid string.
pub(super) fn is_name(bytes: &[u8]) -> bool {
    let is_attribute = |attribute| match children(SEQUENCE, attribute).as_deref() {
        Some([(OID, _), value, ..]) => text(*value).is_some(),
        _ => false,
    };
    let is_set = |set| children(SET, set).is_some_and(|all| all.into_iter().all(is_attribute));
    sequence(bytes).is_some_and(|sets| sets.into_iter().all(is_set))
}

/// Decodes a string of any type that Go supports.
pub(super) fn text((tag, bytes): Element<'_>) -> Option<String> {
    let is_printable = |byte: &u8| byte.is_ascii_alphanumeric() || b" '()+,-./:=?*&".contains(byte);
    let is_valid = match tag {
        // UTF8String, NumericString, PrintableString and IA5String.
        0x0c => true,
        0x12 => bytes.iter().all(|byte| byte.is_ascii_digit() || *byte == b' '),
        0x13 => bytes.iter().all(is_printable),
        0x16 => bytes.is_ascii(),
        // Go reads a T61String as Latin-1.
        0x14 => return Some(bytes.iter().copied().map(char::from).collect()),
        // BMPString.
        0x1e => {
            let (units, []) = bytes.as_chunks::<2>() else { return None };
            let character = |unit: &[u8; 2]| match u16::from_be_bytes(*unit) {
                0xfdd0..=0xfdef | 0xfffe.. => None,
                unit => char::from_u32(unit.into()),
            };
            return units.strip_suffix(&[[0, 0]]).unwrap_or(units).iter().map(character).collect();
        }
        _ => false,
    };
    if !is_valid {
        return None;
    }
    String::from_utf8(bytes.to_vec()).ok()
}

/// Checks the structure of an extension's `value`, if Go parses it.
pub(super) fn check_extension(oid: &[u8], value: &[u8]) -> Option<()> {
    let has_tags = |all: &[Element<'_>], tag| all.iter().all(|it| it.0 == tag);
    let are_lists = |is_valid: fn(&[Element<'_>]) -> bool| {
        let is_list = |it| children(SEQUENCE, it).is_some_and(|list| is_valid(&list));
        sequence(value).is_some_and(|all| all.into_iter().all(is_list))
    };
    // The last number of 2.5.29.x, from RFC 5280, 4.2.1.
    let is_valid = match oid {
        [0x55, 0x1d, 14] => matches!(elements(value)?[..], [(OCTET_STRING, _), ..]),
        [0x55, 0x1d, 15 | 54] => true,
        [0x55, 0x1d, 17 | 19 | 30 | 35 | 36] => sequence(value).is_some(),
        [0x55, 0x1d, 31] => are_lists(|point| match point {
            [(FIELD_0, name), ..] => matches!(elements(name).as_deref(), Some([(FIELD_0, _), ..])),
            _ => true,
        }),
        [0x55, 0x1d, 32] => are_lists(|policy| matches!(policy, [(OID, _), ..])),
        [0x55, 0x1d, 33] => are_lists(|mapping| matches!(mapping, [(OID, _), (OID, _), ..])),
        [0x55, 0x1d, 37] => has_tags(&sequence(value)?, OID),
        // Authority information access, 1.3.6.1.5.5.7.1.1.
        [0x2b, 6, 1, 5, 5, 7, 1, 1] => are_lists(|access| matches!(access, [(OID, _), ..])),
        _ => return Some(()),
    };
    (is_valid && is_strict_within(value, LEVELS_MAX, false)).then_some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_shortest_encoding_of_a_value_is_strict() {
        for (bytes, is_valid) in [
            (&b"\x30\x03\x01\x01\xff"[..], true),
            (b"\x30\x03\x01\x01\x01", false),
            (b"\x02\x02\x00\x99", true),
            (b"\x02\x03\x00\x00\x99", false),
            (b"\x02\x02\xff\x99", false),
            (b"\x04\x81\x01a", false),
            (b"\x30\x80\x00\x00", false),
            (b"\x06\x02\x80\x01", false),
            (b"\x04\x02a", false),
        ] {
            assert_eq!(is_strict(bytes), is_valid, "{bytes:x?}");
        }
    }

    #[test]
    fn an_attribute_is_a_string_with_the_characters_of_its_type() {
        let name = |tag, last| [0x30, 12, 0x31, 10, 0x30, 8, 6, 3, 0x55, 4, 3, tag, 1, last];
        let names = [name(0x0c, b'@'), name(0x13, b'a'), name(0x13, b'@'), name(0x04, b'a')];
        assert_eq!(names.map(|it| is_name(&it)), [true, true, false, false]);
    }
}
