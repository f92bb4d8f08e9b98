//! Huffman decoding of strings (RFC 7541, 5.2 and appendix B). The code is canonical, so the code
//! lengths determine the codes.

/// A header block could not be decoded, so the two tables may have diverged.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct DecodeError;

/// Codes up to this length take a single table lookup. They cover nearly all text.
const SHORT_BITS: usize = 9;
const LONGEST_BITS: usize = 30;

/// The EOS symbol, which must not appear in a string.
const END: usize = 256;

struct Codes {
    /// Symbol and code length, indexed by the next [`SHORT_BITS`] bits. Length 0 means a longer
    /// code.
    short: [(u8, u8); 1 << SHORT_BITS],
    /// All symbols, ordered by their code.
    symbols: [u16; END + 1],
    /// For each length, its first code and that code's index in `symbols`.
    first: [(u32, u32); LONGEST_BITS + 2],
}

static CODES: Codes = codes();

const fn codes() -> Codes {
    let short = [(0, 0); 1 << SHORT_BITS];
    let mut codes = Codes { short, symbols: [0; END + 1], first: [(0, 0); LONGEST_BITS + 2] };
    let mut code = 0;
    let mut place = 0;
    let mut bits = 1;
    while bits <= LONGEST_BITS {
        codes.first[bits] = (code, place as u32);
        let mut symbol = 0;
        while symbol <= END {
            if LENGTHS[symbol] as usize == bits {
                codes.symbols[place] = symbol as u16;
                if bits <= SHORT_BITS {
                    let free_bits = SHORT_BITS - bits;
                    let mut at = (code as usize) << free_bits;
                    while at >> free_bits == code as usize {
                        codes.short[at] = (symbol as u8, bits as u8);
                        at += 1;
                    }
                }
                place += 1;
                code += 1;
            }
            symbol += 1;
        }
        code <<= 1;
        bits += 1;
    }
    codes.first[bits] = (code, place as u32);
    codes
}

pub(super) fn decode(coded: &[u8], out: &mut Vec<u8>) -> Result<(), DecodeError> {
    let mut coded = coded.iter();
    // A left-aligned bit buffer and the number of valid bits in it.
    let mut bits = 0_u64;
    let mut count = 0;
    loop {
        while count <= 56
            && let Some(&byte) = coded.next()
        {
            bits |= u64::from(byte) << (56 - count);
            count += 8;
        }
        let (symbol, len) = CODES.short[(bits >> (64 - SHORT_BITS)) as usize];
        let (symbol, len) = match len {
            0 => long(bits)?,
            len => (symbol, usize::from(len)),
        };
        if len > count {
            // Padding must be a prefix of the EOS code, which is all ones.
            let is_padding = count < 8 && bits.leading_ones() as usize >= count;
            return if is_padding { Ok(()) } else { Err(DecodeError) };
        }
        out.push(symbol);
        bits <<= len;
        count -= len;
    }
}

/// Finds a code that is longer than [`SHORT_BITS`].
fn long(bits: u64) -> Result<(u8, usize), DecodeError> {
    for len in SHORT_BITS + 1..=LONGEST_BITS {
        let code = (bits >> (64 - len)) as u32;
        let (first, place) = CODES.first[len];
        let (_, next_place) = CODES.first[len + 1];
        if code >= first && code - first < next_place - place {
            let symbol = CODES.symbols[(place + code - first) as usize];
            // EOS is reported as longer than any input, so that it is accepted only as padding.
            return Ok(u8::try_from(symbol).map_or((0, usize::MAX), |symbol| (symbol, len)));
        }
    }
    Err(DecodeError)
}

/// Code lengths for every byte and for EOS.
#[rustfmt::skip]
const LENGTHS: [u8; END + 1] = [
    13, 23, 28, 28, 28, 28, 28, 28, 28, 24, 30, 28, 28, 30, 28, 28, 28, 28, 28, 28, 28, 28, 30, 28, 28, 28, 28, 28,
    28, 28, 28, 28, 6, 10, 10, 12, 13, 6, 8, 11, 10, 10, 8, 11, 8, 6, 6, 6, 5, 5, 5, 6, 6, 6, 6, 6, 6, 6, 7, 8, 15,
    6, 12, 10, 13, 6, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 8, 7, 8, 13, 19, 13, 14, 6,
    15, 5, 6, 5, 6, 5, 6, 6, 6, 5, 7, 7, 6, 6, 6, 5, 6, 7, 6, 5, 5, 6, 7, 7, 7, 7, 7, 15, 11, 14, 13, 28, 20, 22,
    20, 20, 22, 22, 22, 23, 22, 23, 23, 23, 23, 23, 24, 23, 24, 24, 22, 23, 24, 23, 23, 23, 23, 21, 22, 23, 22, 23,
    23, 24, 22, 21, 20, 22, 22, 23, 23, 21, 23, 22, 22, 24, 21, 22, 23, 23, 21, 21, 22, 21, 23, 22, 23, 23, 20, 22,
    22, 22, 23, 22, 22, 23, 26, 26, 20, 19, 22, 23, 22, 25, 26, 26, 26, 27, 27, 26, 24, 25, 19, 21, 26, 27, 27, 26,
    27, 24, 21, 21, 26, 26, 28, 27, 27, 27, 20, 24, 20, 21, 22, 21, 21, 23, 22, 22, 25, 25, 24, 24, 26, 23, 26, 27,
    26, 26, 27, 27, 27, 27, 27, 28, 27, 27, 27, 27, 27, 26, 30,
];
