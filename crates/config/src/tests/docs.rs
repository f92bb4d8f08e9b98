//! Checks that the flag list in `docs/operations/flags.md` matches the flag table.

use std::fmt::Write as _;
use std::path::Path;

use crate::table::{FLAGS, Flag, Support};

const BEGIN: &str = "<!-- flags: written by the test the_documentation_has_all_flags -->\n";
const END: &str = "<!-- end of flags -->\n";

/// Renders the flag list as Markdown.
fn flags() -> String {
    let mut text = String::new();
    let mut section = "";
    for flag in FLAGS.iter().filter(|flag| !flag.section.is_empty()) {
        if flag.section != section {
            section = flag.section;
            write!(text, "\n### {section}\n\n| flag | default | meaning |\n|---|---|---|\n")
                .expect("a string");
        }
        row(&mut text, flag);
    }
    text.push_str("\n### Without effect\n\nThese etcd flags are accepted.\n\n");
    text.push_str("| flag | default | why |\n|---|---|---|\n");
    let with = |support| FLAGS.iter().filter(move |flag| flag.support == support);
    with(Support::NoEffect).for_each(|flag| row(&mut text, flag));
    text.push('\n');
    text
}

fn row(text: &mut String, flag: &Flag) {
    let default = match flag.default {
        "" => String::new(),
        default => format!("`{default}`"),
    };
    let help = flag.help.replace('\n', " ");
    writeln!(text, "| `--{}` | {default} | {help} |", flag.name).expect("a string");
}

#[test]
fn the_documentation_has_all_flags() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/operations/flags.md");
    let text = std::fs::read_to_string(&path).expect("the documentation");
    let (before, rest) = text.split_once(BEGIN).expect("the beginning of the list");
    let (found, after) = rest.split_once(END).expect("the end of the list");
    let flags = flags();
    if found == flags {
        return;
    }
    if std::env::var_os("CORED_WRITE_DOCS").is_some() {
        std::fs::write(&path, format!("{before}{BEGIN}{flags}{END}{after}")).expect("written");
        return;
    }
    panic!("the flag list is out of date: run this test with CORED_WRITE_DOCS=1 to regenerate it");
}
