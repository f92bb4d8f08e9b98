//! Encodes request headers as etcd's Go client does, because that determines what they cost a
//! server.
//!
//! grpc-go adds every field to the HPACK table (RFC 7541), even `grpc-timeout`, which differs in
//! each call. So each call shifts the indexes of all other fields, and evicts the oldest ones. No
//! two calls have the same block:
//!
//! ```text
//! first call    :path: /…/Put   te: trailers   grpc-timeout: 29999999u     literals
//! second call   64              63             62: 29999998u               indexes
//! third call    65              64             62: 29999997u
//! ```
//!
//! Unlike in Go, only the timeout is Huffman-coded; the other literals are rare. The server's
//! table must have the default size, as etcd's and cored's do.

use std::collections::VecDeque;
use std::time::Duration;

const TABLE_BYTES: usize = 4096;
/// What HPACK adds to the size of each entry.
const ENTRY_OVERHEAD_BYTES: usize = 32;
/// The index of the latest entry. Lower ones belong to the static table.
const FIRST_INDEX: usize = 62;
/// `:method: POST` and `:scheme: http` from the static table.
const POST_HTTP: [u8; 2] = [0x83, 0x86];

const TIMEOUT_NAME: &str = "grpc-timeout";
/// A timeout has at most eight digits.
const TIMEOUT_COUNT_MAX: u128 = 99_999_999;
/// The units of a timeout: nanoseconds, and the Huffman code of `n`, `u`, `m` and `S`.
const UNITS: [(u128, HuffmanCode); 4] =
    [(1, (0x2a, 6)), (1_000, (0x2d, 6)), (1_000_000, (0x29, 6)), (1_000_000_000, (0x6e, 7))];
/// Timeouts repeat after this many calls, far more than the table has entries.
const TIMEOUT_PERIOD: u64 = 1000;

/// The code, and its length in bits.
type HuffmanCode = (u64, u32);

/// The encoder of one connection.
#[derive(Debug)]
pub struct HeaderEncoder {
    table: Table,
    paths: Vec<Field>,
    /// The fields that all calls have.
    common: Vec<Field>,
    timeout: Option<Timeout>,
}

impl HeaderEncoder {
    /// `timeout` is at most three years.
    pub fn new(authority: &str, paths: &[&str], timeout: Option<Duration>) -> HeaderEncoder {
        let common = [
            (":authority", authority),
            ("content-type", "application/grpc"),
            ("user-agent", "cored-loadgen"),
            ("te", "trailers"),
        ];
        HeaderEncoder {
            table: Table::default(),
            paths: paths.iter().map(|path| Field::new(":path", path)).collect(),
            common: common.map(|(name, value)| Field::new(name, value)).into(),
            timeout: timeout.map(Timeout::new),
        }
    }

    /// Adds a field to all later calls.
    pub fn add(&mut self, name: &'static str, value: &str) {
        self.common.push(Field::new(name, value));
    }

    /// Appends the block of a call to `paths[path]`. Blocks must be sent in the order of encoding.
    pub fn encode(&mut self, path: usize, has_deadline: bool, out: &mut Vec<u8>) {
        out.extend_from_slice(&POST_HTTP);
        for field in [&mut self.paths[path]].into_iter().chain(&mut self.common) {
            field.encode(&mut self.table, out);
        }
        if has_deadline && let Some(timeout) = &mut self.timeout {
            timeout.encode(&mut self.table, out);
        }
    }
}

/// A field whose value never changes.
#[derive(Debug)]
struct Field {
    name: &'static str,
    value: String,
    /// The number of its latest entry in the table.
    entry: Option<usize>,
}

impl Field {
    fn new(name: &'static str, value: &str) -> Field {
        Field { name, value: value.to_owned(), entry: None }
    }

    fn encode(&mut self, table: &mut Table, out: &mut Vec<u8>) {
        if let Some(index) = table.index(self.entry) {
            return put_integer(out, 0x80, 7, index);
        }
        out.push(0x40);
        put_string(out, self.name);
        put_string(out, &self.value);
        self.entry = Some(table.insert(self.name.len() + self.value.len()));
    }
}

/// `grpc-timeout`. Go sends the time that is left, which is a little less than the timeout and
/// differs in each call. A counter has the same effect, without reading a clock.
#[derive(Debug)]
struct Timeout {
    /// The timeout in the smallest unit in which it has at most eight digits.
    count: u64,
    unit: HuffmanCode,
    calls: u64,
    entry: Option<usize>,
}

impl Timeout {
    fn new(timeout: Duration) -> Timeout {
        let counts = UNITS.map(|(unit_ns, unit)| (timeout.as_nanos().div_ceil(unit_ns), unit));
        let fitting = counts.into_iter().find(|(count, _)| *count <= TIMEOUT_COUNT_MAX);
        let (count, unit) = fitting.expect("at most three years");
        Timeout { count: count as u64, unit, calls: 0, entry: None }
    }

    fn encode(&mut self, table: &mut Table, out: &mut Vec<u8>) {
        let name_index = table.index(self.entry);
        put_integer(out, 0x40, 6, name_index.unwrap_or(0));
        if name_index.is_none() {
            put_string(out, TIMEOUT_NAME);
        }
        let mut count = self.count.saturating_sub(1 + self.calls % TIMEOUT_PERIOD).max(1);
        self.calls += 1;
        // From the last character to the first. Eight digits and the unit take at most 55 bits.
        let (mut code, mut bits) = self.unit;
        let mut characters = 1;
        while count > 0 {
            let digit = count % 10;
            let (digit_code, digit_bits) = if digit < 3 { (digit, 5) } else { (0x16 + digit, 6) };
            code |= digit_code << bits;
            bits += digit_bits;
            characters += 1;
            count /= 10;
        }
        let padded = code << (64 - bits) | u64::MAX >> bits;
        let len_bytes = bits.div_ceil(8);
        put_integer(out, 0x80, 7, len_bytes as usize);
        out.extend_from_slice(&padded.to_be_bytes()[..len_bytes as usize]);
        self.entry = Some(table.insert(TIMEOUT_NAME.len() + characters));
    }
}

/// Tracks the server's dynamic table. Entries are numbered from 0 in the order of insertion.
#[derive(Debug, Default)]
struct Table {
    /// The size of each entry, oldest first.
    sizes: VecDeque<usize>,
    total_bytes: usize,
    inserted: usize,
}

impl Table {
    /// The HPACK index of an entry, unless it has been evicted.
    fn index(&self, entry: Option<usize>) -> Option<usize> {
        let age = self.inserted - entry? - 1;
        (age < self.sizes.len()).then_some(FIRST_INDEX + age)
    }

    /// Inserts an entry whose name and value have `len_bytes` together, and returns its number.
    fn insert(&mut self, len_bytes: usize) -> usize {
        self.sizes.push_back(len_bytes + ENTRY_OVERHEAD_BYTES);
        self.total_bytes += len_bytes + ENTRY_OVERHEAD_BYTES;
        while self.total_bytes > TABLE_BYTES {
            self.total_bytes -= self.sizes.pop_front().expect("the total is their sum");
        }
        self.inserted += 1;
        self.inserted - 1
    }
}

/// Appends an integer with a prefix of `bits`. `kind` has the other bits of the first byte.
fn put_integer(out: &mut Vec<u8>, kind: u8, bits: u32, value: usize) {
    let prefix_max = (1 << bits) - 1;
    out.push(kind | value.min(prefix_max) as u8);
    if value >= prefix_max {
        prost::encoding::encode_varint((value - prefix_max) as u64, out);
    }
}

fn put_string(out: &mut Vec<u8>, text: &str) {
    put_integer(out, 0, 7, text.len());
    out.extend_from_slice(text.as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode(decoder: &mut loona_hpack::Decoder<'_>, block: &[u8]) -> String {
        let fields = decoder.decode(block).unwrap().into_iter();
        String::from_utf8(
            fields.map(|(name, value)| [name, value].join(&b'=')).collect::<Vec<_>>().join(&b' '),
        )
        .unwrap()
    }

    #[test]
    fn another_implementation_decodes_the_calls_while_the_table_turns_over() {
        for token in ["short".to_owned(), "larger than the table".repeat(200)] {
            let paths = ["/Put", "/Range", "/Watch"];
            let mut encoder = HeaderEncoder::new("a:1", &paths, Some(Duration::from_secs(30)));
            encoder.add("token", &token);
            let (mut decoder, mut count) = (loona_hpack::Decoder::new(), 30_000_000);
            for call in 0..500 {
                let (path, mut block) = (if call % 100 == 50 { 2 } else { call % 2 }, Vec::new());
                encoder.encode(path, path != 2, &mut block);
                let mut expected = format!(
                    ":method=POST :scheme=http :path={} :authority=a:1 \
                     content-type=application/grpc user-agent=cored-loadgen te=trailers \
                     token={token}",
                    paths[path]
                );
                if path != 2 {
                    count -= 1;
                    expected += &format!(" grpc-timeout={count}u");
                }
                assert_eq!(decode(&mut decoder, &block), expected);
            }
        }
    }

    #[test]
    fn a_timeout_has_the_smallest_unit_that_fits() {
        for (timeout_ms, end) in [
            (None, "te=trailers"),
            (Some(50), "grpc-timeout=49999999n"),
            (Some(5_000), "grpc-timeout=4999999u"),
            (Some(120_000), "grpc-timeout=119999m"),
            (Some(200_000_000), "grpc-timeout=199999S"),
        ] {
            let (timeout, mut block) = (timeout_ms.map(Duration::from_millis), Vec::new());
            HeaderEncoder::new("a:1", &["/Put"], timeout).encode(0, true, &mut block);
            let fields = decode(&mut loona_hpack::Decoder::new(), &block);
            assert!(fields.ends_with(end), "{fields}");
        }
    }
}
