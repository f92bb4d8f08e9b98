//! Prints responses in etcdctl's formats, or in human-readable form on a terminal. Only formats
//! shared by several commands are here; the rest live with their command.

mod json;
mod table;

use std::cell::RefCell;
use std::fmt::Display;
use std::io::{self, BufWriter, IsTerminal as _, Stdout, Write as _};
use std::rc::Rc;

use cored_config::escape;
use cored_proto::etcdserverpb::{RangeResponse, ResponseHeader};
use cored_proto::mvccpb::KeyValue;
use serde_json::Value;

pub use json::{event, value};
pub use table::{size, table};

use crate::client::Response;
use crate::failure::{Code, Failure};
use crate::{go, readable};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Format {
    Simple,
    /// Like `Simple`, with human-readable values.
    Terminal,
    Fields,
    /// Single-line JSON.
    Json,
    Protobuf,
    Table,
}

pub type Outcome = Result<(), Failure>;

/// Prints to stdout. Clones share one buffer.
#[derive(Clone, Debug)]
pub struct Printer {
    format: Format,
    hex: bool,
    value_only: bool,
    /// Whether the output is etcdctl's. JSON then has only the fields that etcdctl 3.7 knows.
    pub is_etcdctl: bool,
    is_on_terminal: bool,
    /// Whether a person reads the output, so that control characters must be escaped.
    escapes_controls: bool,
    out: Rc<RefCell<BufWriter<Stdout>>>,
}

impl Printer {
    /// With `hex`, bytes and IDs are printed in hexadecimal.
    pub fn new(format: Format, hex: bool) -> Printer {
        let is_on_terminal = io::stdout().is_terminal();
        let out = BufWriter::with_capacity(1 << 16, io::stdout());
        Printer {
            format,
            hex,
            value_only: false,
            is_etcdctl: false,
            is_on_terminal,
            escapes_controls: is_on_terminal,
            out: Rc::new(RefCell::new(out)),
        }
    }

    /// Escapes control characters also in a pipe or a file, whose content reaches a terminal later.
    pub fn escape_always(&mut self) {
        self.escapes_controls = true;
    }

    /// The output format, with `Terminal` reported as `Simple` because most commands treat them
    /// alike.
    pub fn format(&self) -> Format {
        if self.format == Format::Terminal { Format::Simple } else { self.format }
    }

    /// Whether the output is for a human rather than a script.
    fn is_terminal(&self) -> bool {
        self.format == Format::Terminal
    }

    /// Omits keys from now on. Fails unless the format is `simple`.
    pub fn only_values(&mut self) -> Outcome {
        if self.format() != Format::Simple {
            let text = "print-value-only is only for `--write-out=simple`";
            return Err(Failure::bad_args(text));
        }
        self.value_only = true;
        Ok(())
    }

    pub fn line(&self, text: impl Display) -> Outcome {
        if self.escapes_controls {
            return self.text(format!("{text}\n").as_bytes());
        }
        Ok(writeln!(self.out.borrow_mut(), "{text}")?)
    }

    /// Prints a line and flushes it, because the command keeps running.
    pub fn line_now(&self, text: impl Display) -> Outcome {
        self.line(text)?;
        self.flush()
    }

    pub fn lines(&self, lines: impl IntoIterator<Item: Display>) -> Outcome {
        lines.into_iter().try_for_each(|line| self.line(line))
    }

    /// Prints a line of the `fields` format.
    pub fn field(&self, name: &str, value: impl Display) -> Outcome {
        self.line(format_args!("\"{name}\" : {value}"))
    }

    /// Prints text, escaping control characters if a person reads it.
    pub fn text(&self, text: &[u8]) -> Outcome {
        if self.escapes_controls {
            self.bytes(escape::lines(&String::from_utf8_lossy(text)).as_bytes())
        } else {
            self.bytes(text)
        }
    }

    /// Whether a key or a name is quoted, unless it is one plain word. A pipe gets it as etcdctl prints
    /// it, unless it could pose as another line or control a terminal. A NUL, which ends many ranges,
    /// can do neither.
    fn quotes(&self, word: &[u8]) -> bool {
        let is_unsafe =
            |c: char| c.is_control() && c != '\0' || matches!(c, '\u{2028}' | '\u{2029}');
        self.is_on_terminal || !self.is_etcdctl && String::from_utf8_lossy(word).contains(is_unsafe)
    }

    /// Formats a key or a name.
    pub fn word(&self, word: &[u8]) -> Vec<u8> {
        if self.quotes(word) { readable::word(word).into_bytes() } else { word.to_vec() }
    }

    /// Like [`Printer::word`], for text.
    pub fn name(&self, name: &str) -> String {
        if self.quotes(name.as_bytes()) { readable::word(name.as_bytes()) } else { name.to_owned() }
    }

    /// Prints keys with spaces between them.
    pub fn words(&self, keys: &[bytes::Bytes]) -> Outcome {
        let words: Vec<Vec<u8>> = keys.iter().map(|key| self.word(key)).collect();
        self.bytes(&words.join(&b' '))
    }

    /// Prints bytes unescaped.
    pub fn bytes(&self, bytes: &[u8]) -> Outcome {
        Ok(self.out.borrow_mut().write_all(bytes)?)
    }

    pub fn flush(&self) -> Outcome {
        Ok(self.out.borrow_mut().flush()?)
    }

    /// Prints a response as JSON or protobuf. Fails for any other format.
    pub fn message<A: Response>(&self, response: &A) -> Outcome {
        match self.format {
            Format::Json => self.json(&value(response)),
            Format::Protobuf => self.bytes(&response.encode_to_vec()),
            _ => Err(self.unsupported()),
        }
    }

    /// Prints `lines` in the simple format, and otherwise the [message](Printer::message).
    pub fn lines_or_message(
        &self,
        lines: impl IntoIterator<Item: Display>,
        response: &impl Response,
    ) -> Outcome {
        if self.format() == Format::Simple { self.lines(lines) } else { self.message(response) }
    }

    /// Prints a response that has only a header. The simple format prints `text` instead.
    pub fn done(&self, text: &str, response: &impl Response) -> Outcome {
        match self.format() {
            Format::Fields => self.header(response.header()),
            _ => self.lines_or_message([text], response),
        }
    }

    pub fn json(&self, value: &Value) -> Outcome {
        let mut text = json::text(value);
        if self.escapes_controls {
            text = escape::json(&text);
        }
        self.line(if self.is_etcdctl { json::without_leader_ids(&text) } else { text })
    }

    pub fn table(&self, names: &[&str], rows: &[Vec<String>]) -> Outcome {
        let rows: Vec<_> = rows.iter().map(|row| self.cells(row)).collect();
        self.text(table(names, &rows).as_bytes())
    }

    /// Keeps each cell on its line, if a person reads it.
    fn cells(&self, row: &[String]) -> Vec<String> {
        if self.escapes_controls {
            row.iter().map(|cell| escape::one_line(cell)).collect()
        } else {
            row.to_vec()
        }
    }

    /// Prints a table in the `table` format, and otherwise one comma-separated line per row.
    pub fn rows(&self, names: &[&str], rows: &[Vec<String>]) -> Outcome {
        match self.format {
            Format::Table => self.table(names, rows),
            _ => self.lines(rows.iter().map(|row| self.cells(row).join(", "))),
        }
    }

    pub fn unsupported(&self) -> Failure {
        let format = match self.format {
            Format::Simple | Format::Terminal => "simple",
            Format::Fields => "fields",
            Format::Json => "json",
            Format::Protobuf => "protobuf",
            Format::Table => "table",
        };
        Failure::new(Code::BadFeature, format!("{format} not supported as output format"))
    }

    pub fn range(&self, response: &RangeResponse) -> Outcome {
        match self.format() {
            Format::Simple => response.kvs.iter().try_for_each(|kv| self.pair(kv)),
            Format::Fields => {
                self.header(response.header())?;
                response.kvs.iter().try_for_each(|kv| self.fields("", kv))?;
                self.field("More", response.more)?;
                self.field("Count", response.count)
            }
            _ => self.message(response),
        }
    }

    /// Prints a key and its value on separate lines.
    pub fn pair(&self, kv: &KeyValue) -> Outcome {
        if self.is_terminal() && !self.hex {
            return self.bytes(readable::pair(kv, self.value_only).as_bytes());
        }
        let line = |bytes: &[u8]| {
            if self.hex {
                let hex: String = bytes.iter().map(|byte| format!("\\x{byte:02x}")).collect();
                return self.line(hex);
            }
            // Scripts also run etcdctl on a terminal, as `kubectl exec -t` does.
            if self.is_etcdctl {
                self.bytes(bytes)?
            } else {
                self.text(bytes)?
            }
            self.bytes(b"\n")
        };
        if !self.value_only {
            line(&kv.key)?;
        }
        line(&kv.value)
    }

    /// Prints a key in `fields` format, prefixing each field name with `prefix`.
    pub fn fields(&self, prefix: &str, kv: &KeyValue) -> Outcome {
        let KeyValue { key, create_revision, mod_revision, version, value, lease } = kv;
        self.line(format_args!("\"{prefix}Key\" : {}", go::quoted(key)))?;
        self.line(format_args!("\"{prefix}CreateRevision\" : {create_revision}"))?;
        self.line(format_args!("\"{prefix}ModRevision\" : {mod_revision}"))?;
        self.line(format_args!("\"{prefix}Version\" : {version}"))?;
        self.line(format_args!("\"{prefix}Value\" : {}", go::quoted(value)))?;
        self.lease(&format!("{prefix}Lease"), *lease)
    }

    pub fn header(&self, header: ResponseHeader) -> Outcome {
        self.id("ClusterID", header.cluster_id)?;
        self.id("MemberID", header.member_id)?;
        if header.revision > 0 {
            self.field("Revision", header.revision)?;
        }
        self.field("RaftTerm", header.raft_term)
    }

    pub fn id(&self, name: &str, id: u64) -> Outcome {
        self.field(name, if self.hex { format!("{id:x}") } else { id.to_string() })
    }

    pub fn lease(&self, name: &str, id: i64) -> Outcome {
        self.field(name, if self.hex { format!("{id:016x}") } else { id.to_string() })
    }

    pub fn is_hex(&self) -> bool {
        self.hex
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn etcdctl_quotes_keys_and_names_only_on_a_terminal() {
        for (is_on_terminal, shown) in [(true, r#""a\nb c""#), (false, "a\nb c")] {
            let out =
                Printer { is_on_terminal, is_etcdctl: true, ..Printer::new(Format::Simple, false) };
            assert_eq!(out.word(b"a\nb c"), shown.as_bytes());
            assert_eq!(out.name("a\nb c"), shown);
        }
    }

    #[test]
    fn a_cell_stays_on_its_line_unless_a_program_reads_it() {
        for (escapes_controls, shown) in [(true, r"a\nb"), (false, "a\nb")] {
            let out = Printer { escapes_controls, ..Printer::new(Format::Simple, false) };
            assert_eq!(out.cells(&["a\nb".to_owned()]), [shown]);
        }
    }
}
