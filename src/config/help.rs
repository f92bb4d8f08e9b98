//! The texts of `--help` and of errors on the command line.

use super::table::{FLAGS, Flag, Support};

/// The longest line of a list of names.
const LINE: usize = 96;

/// The usage text, which is printed after an error on the command line.
pub const USAGE: &str = "\
Usage:

  cored [flags]
    Start a server.

  cored dev [--members N] [--data-dir DIR]
    Run a cluster of three or N members on this machine, for trying it out.

  cored verify DIR
    Check every byte of the data directory of a stopped server.

  cored dump DIR
    Print what is in the data directory of a stopped server.

  cored --version
    Show the version of cored, and of the etcd that it is compatible with.

  cored -h | --help
    Show the help information about cored.

Flags may be written with one dash or two, and are also read from the environment:
--data-dir from CORED_DATA_DIR, and from ETCD_DATA_DIR.
";

/// The text of `--help`.
#[must_use]
pub fn help() -> String {
    let mut text = USAGE.to_owned();
    let mut section = "";
    for flag in FLAGS.iter().filter(|flag| !flag.section.is_empty()) {
        if flag.section != section {
            section = flag.section;
            text.push_str(&format!("\n{section}:\n"));
        }
        text.push_str(&format!("  --{} '{}'\n", flag.name, flag.default));
        for line in flag.help.lines() {
            text.push_str(&format!("    {line}\n"));
        }
    }
    text.push_str("\nFlags of etcd that are accepted and change nothing:\n");
    text.push_str(&names(Support::NoEffect));
    text
}

/// The names of all flags with this support, several on a line.
fn names(support: Support) -> String {
    let mut text = String::new();
    let mut line = String::from(" ");
    for Flag { name, .. } in FLAGS.iter().filter(|flag| flag.support == support) {
        if line.len() + name.len() > LINE {
            text.push_str(&line);
            text.push('\n');
            line.truncate(1);
        }
        line.push_str(&format!(" --{name}"));
    }
    text + &line + "\n"
}
