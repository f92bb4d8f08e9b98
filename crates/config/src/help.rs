//! The `--help` and usage texts.

use super::table::{self, Flag, Support};

/// Maximum line width for a list of flag names.
const LINE_WIDTH_MAX: usize = 96;

/// Printed after a command-line error.
pub const USAGE: &str = "\
Usage:

  cored [flags]
    Start a server.

  cored dev [--members N] [--data-dir DIR] [--secure]
    Run a local test cluster of N members (default 3). --secure adds TLS and users.

  cored verify DIR
    Verify every byte of a stopped server's data directory.

  cored dump DIR
    Print the contents of a stopped server's data directory.

  cored --version
    Show the cored version and the etcd version it is compatible with.

  cored -h | --help
    Show the help information about cored.

Flags may be written with one dash or two, and are also read from the environment:
--data-dir from CORED_DATA_DIR, and from ETCD_DATA_DIR.
Durations are written like 500ms, 1h30m or 7d.
";

pub fn help() -> String {
    let mut text = USAGE.to_owned();
    let mut section = "";
    for flag in table::flags().filter(|flag| !flag.section.is_empty()) {
        if flag.section != section {
            section = flag.section;
            text.push_str(&format!("\n{section}:\n"));
        }
        text.push_str(&format!("  --{} '{}'\n", flag.name, flag.default));
        for line in flag.help.lines() {
            text.push_str(&format!("    {line}\n"));
        }
    }
    text.push_str("\netcd flags that are accepted but have no effect:\n");
    text + &names_without_effect()
}

fn names_without_effect() -> String {
    let mut text = String::new();
    let mut line = String::from(" ");
    for Flag { name, .. } in table::flags().filter(|flag| flag.support == Support::NoEffect) {
        if line.len() + name.len() > LINE_WIDTH_MAX {
            text.push_str(&line);
            text.push('\n');
            line.truncate(1);
        }
        line.push_str(&format!(" --{name}"));
    }
    text + &line + "\n"
}
