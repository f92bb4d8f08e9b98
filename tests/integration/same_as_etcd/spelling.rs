//! Alternative JSON spellings of a request: camel case names, unquoted numbers, unknown fields.
//! Some are invalid and must be rejected with the same error.

use serde_json::{Map, Value, json};

use super::json::BYTES;
use super::requests::Random;

/// Methods whose requests may get invalid field values. For other methods, later responses could
/// then depend on timing: for example, a lease granted without its TTL expires quickly.
const WRONG: &[&str] = &["KV/Range", "KV/Put", "KV/DeleteRange", "KV/Txn"];

/// Changes the form of `request`, which is the JSON of `message`. The changes depend only on the
/// message.
pub fn respelled(name: &str, message: &[u8], request: Value) -> Value {
    let mut seed = 7_u64;
    for byte in message {
        seed = (seed ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    }
    let mut random = Random::new(seed);
    let wrong = WRONG.contains(&name) && random.one_in(4);
    Spelling { random, wrong }.object(request)
}

struct Spelling {
    random: Random,
    wrong: bool,
}

impl Spelling {
    fn object(&mut self, value: Value) -> Value {
        let Value::Object(fields) = value else { return value };
        let mut respelled = Map::new();
        for (name, value) in fields {
            if self.random.one_in(50) {
                respelled.insert("unknown".to_owned(), json!({"key": [1, null]}));
            }
            let value = self.field(&name, value);
            let name = if self.random.one_in(3) { camel_case(&name) } else { name };
            respelled.insert(name, value);
        }
        Value::Object(respelled)
    }

    fn field(&mut self, name: &str, value: Value) -> Value {
        if self.wrong && self.random.one_in(8) {
            return self.wrong_value();
        }
        match value {
            Value::Object(_) => self.object(value),
            Value::Array(list) => list.into_iter().map(|value| self.field(name, value)).collect(),
            Value::String(text) if BYTES.contains(&name) => match self.random.below(5) {
                0 => json!(text.trim_end_matches('=')),
                1 => json!(text.replace('+', "-").replace('/', "_")),
                // etcd counts line breaks when it decides whether the text is padded.
                2 => json!(format!("\r\n{text}\r\n")),
                _ => json!(text),
            },
            Value::String(text) if self.random.one_in(2) => {
                text.parse::<i64>().map_or_else(|_| json!(text), |number| json!(number))
            }
            other => other,
        }
    }

    fn wrong_value(&mut self) -> Value {
        match self.random.below(10) {
            0 => Value::Null,
            1 => json!(true),
            2 => json!("true"),
            3 => json!(1),
            4 => json!(1.5),
            5 => json!("-1"),
            6 => json!("%"),
            7 => json!([]),
            8 => json!({}),
            _ => json!("KEY"),
        }
    }
}

/// Converts a name such as `range_end` to `rangeEnd`.
fn camel_case(name: &str) -> String {
    let mut words = name.split('_');
    let first = words.next().unwrap_or_default().to_owned();
    words.fold(first, |name, word| name + &word[..1].to_uppercase() + &word[1..])
}
