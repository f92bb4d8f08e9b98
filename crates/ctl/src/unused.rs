//! Rejects the flags that a command would ignore, before the command changes anything. A rule that clap
//! can express is an attribute of its flag instead.

use clap::parser::ValueSource;
use clap::{ArgAction, ArgMatches, Args as _, Command};
use cored_config::encoding::BYTE_ORDER_MARK;

use crate::client::flags::variable;
use crate::failure::Failure;
use crate::flags::Flags;
use crate::print::Format::{self, Fields, Json, Protobuf, Simple, Table};
use crate::print::{Outcome, Printer};

/// The last occurrence of a flag wins, so that a script can override its defaults. But whoever repeats
/// one of these means a list.
const NOT_REPEATABLE: [&str; 6] = ["prefix", "of_user", "of_key", "peer_urls", "undo", "key_file"];

/// The variables that stand for no global flag. etcdctl 3.3 needed the first.
const OTHER_VARIABLES: [&str; 3] = ["API", "WATCH_KEY", "WATCH_RANGE_END"];

/// Makes clap keep all occurrences of the flags that must not be repeated.
pub fn with_repetitions(command: Command) -> Command {
    let command = command.mut_args(|arg| {
        let has_value = !arg.is_positional() && matches!(arg.get_action(), ArgAction::Set);
        if has_value && NOT_REPEATABLE.contains(&arg.get_id().as_str()) {
            arg.action(ArgAction::Append)
        } else {
            arg
        }
    });
    command.mut_subcommands(with_repetitions)
}

/// Checks the command line in `matches`, whose global flags have resulted in `out`.
pub fn check(matches: &ArgMatches, out: &Printer) -> Outcome {
    let mut names = Vec::new();
    let mut levels = vec![matches];
    while let Some((name, matches)) = levels[levels.len() - 1].subcommand() {
        names.push(name);
        levels.push(matches);
    }
    let line = Line { names, levels };
    line.check_repetitions()?;
    line.check_output(out)?;
    line.check_connection()?;
    line.check_mode(out)
}

/// A misspelled `ETCDCTL_ENDPOINTS` sends a command to another cluster. That is no error, because scripts
/// have variables of their own with this prefix.
pub fn warn_of_variables() {
    let flags = Flags::augment_args(Command::new(""));
    for (name, _) in std::env::vars_os() {
        let name = name.to_string_lossy().replace(BYTE_ORDER_MARK, "");
        let Some(suffix) = name.strip_prefix("ETCDCTL_") else { continue };
        let is_flag = flags.get_arguments().any(|it| it.get_id().as_str().to_uppercase() == suffix);
        if !is_flag && !OTHER_VARIABLES.contains(&suffix) {
            eprintln!("Warning: the environment variable {name} is unknown, and is ignored.");
        }
    }
}

struct Line<'a> {
    /// The command and its subcommands, such as `["member", "add"]`.
    names: Vec<&'a str>,
    /// The arguments of the binary, and then those of each name.
    levels: Vec<&'a ArgMatches>,
}

impl Line<'_> {
    /// Whether the command line sets this argument to something other than false or nothing.
    fn has(&self, id: &str) -> bool {
        self.levels.iter().any(|matches| {
            let is_off = matches!(matches.try_get_one::<bool>(id), Ok(Some(false)))
                || matches
                    .try_get_one::<String>(id)
                    .is_ok_and(|it| it.is_some_and(String::is_empty));
            let is_known = matches.try_contains_id(id).unwrap_or(false);
            is_known && matches.value_source(id) == Some(ValueSource::CommandLine) && !is_off
        })
    }

    /// Fails if any of these flags is given.
    fn reject(&self, ids: &[&str], why: &str) -> Outcome {
        match ids.iter().find(|id| self.has(id)) {
            Some(id) => Err(Failure::bad_args(format!("--{} {why}", id.replace('_', "-")))),
            None => Ok(()),
        }
    }

    fn check_repetitions(&self) -> Outcome {
        for (matches, id) in self.levels.iter().flat_map(|it| NOT_REPEATABLE.map(|id| (it, id))) {
            if matches.try_get_raw(id).is_ok_and(|values| values.is_some_and(|it| it.len() > 1)) {
                let flag = id.replace('_', "-");
                return Err(Failure::bad_args(format!("--{flag} can be given only once")));
            }
        }
        Ok(())
    }

    fn check_output(&self, out: &Printer) -> Outcome {
        let formats = match added_command_formats(&self.names) {
            Some(formats) => {
                self.reject(&["hex"], "has no effect on this command")?;
                // The variable is meant for the commands that have its format.
                self.has("write_out").then_some(formats)
            }
            None => change_formats(&self.names),
        };
        match formats {
            Some(formats) if !formats.contains(&out.format()) => Err(out.unsupported()),
            _ => Ok(()),
        }
    }

    fn check_connection(&self) -> Outcome {
        let is_set = |id: &str| self.has(id) || variable(id).is_some();
        if self.has("auth_jwt_token") {
            self.reject(&["user", "password"], "cannot be combined with --auth-jwt-token")?;
        }
        if !is_set("user") {
            self.reject(&["password"], "needs --user")?;
        }
        if self.has("endpoints") {
            self.reject(&["discovery_srv"], "cannot be combined with --endpoints")?;
        }
        if !is_set("discovery_srv") {
            self.reject(&["discovery_srv_name"], "needs --discovery-srv")?;
        }
        if !self.has("dest_user") {
            self.reject(&["dest_password"], "needs --dest-user")?;
        }
        Ok(())
    }

    /// Checks the commands whose flags belong to only one of their modes.
    fn check_mode(&self, out: &Printer) -> Outcome {
        match self.names[..] {
            ["watch"] if self.has("interactive") => {
                const WHY: &str = "must be in the lines that watch --interactive reads";
                if self.has("words") || self.has("command") {
                    return Err(Failure::bad_args(format!("keys and commands {WHY}")));
                }
                self.reject(&["prefix", "rev", "prev_kv", "progress_notify", "diff"], WHY)
            }
            ["watch"] if out.format() != Simple || out.is_hex() => {
                self.reject(&["diff"], "is only for `--write-out=simple`, without --hex")
            }
            ["recover"] if !self.has("directories") => {
                let ids = ["wal_dir", "yes", "keep_revision", "bump_to"];
                self.reject(&ids, "needs the data directory of a stopped survivor")
            }
            ["archive", name] => {
                if self.levels[1].contains_id("path") {
                    return Err(Failure::bad_args(format!("unexpected argument before `{name}`")));
                }
                let why = format!("has no effect on `archive {name}`");
                self.reject(&["keep", "snapshot_every"], &why)?;
                if name == "give-up" { self.reject(&["key_file"], &why) } else { Ok(()) }
            }
            _ => Ok(()),
        }
    }
}

/// The output formats of a command that etcdctl lacks.
fn added_command_formats(names: &[&str]) -> Option<&'static [Format]> {
    Some(match names {
        ["history" | "diff" | "follow", ..] => &[Simple, Json],
        ["hot" | "slow" | "status"] => &[Simple, Table, Json],
        ["space"] => &[Simple, Table],
        ["limit", "list"] => &[Simple, Table, Json, Protobuf],
        ["limit", _] | ["member", "apply"] => &[Simple, Json, Protobuf],
        ["archive" | "cluster" | "recover" | "report" | "revert", ..] => &[Simple],
        ["member", "replace"] | ["snapshot", "verify"] => &[Simple],
        _ => return None,
    })
}

/// The output formats of a command of etcdctl that prints the response to a change. etcdctl makes the
/// change, and then fails.
fn change_formats(names: &[&str]) -> Option<&'static [Format]> {
    Some(match names {
        ["user" | "role", "get" | "list"] | ["member", "list"] => return None,
        ["put" | "del" | "txn" | "user" | "role", ..]
        | ["lease", "grant" | "revoke"]
        | ["alarm", "disarm"] => &[Simple, Fields, Json, Protobuf],
        ["member" | "downgrade" | "move-leader", ..] => &[Simple, Json, Protobuf],
        _ => return None,
    })
}
