//! The value of every flag as text, with its origin, and accessors that parse it. `read` has checked
//! each value's syntax, so parsing cannot fail here.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use super::flag::CLIENT_ALLOWED_CN;
use super::table;
use super::value;

/// Terminates each item of a list stored as one string, since items may contain commas.
pub(super) const ITEM_END: char = '\0';

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Provenance {
    Default,
    File,
    Environment,
    CommandLine,
}

#[derive(Debug)]
struct FlagValue {
    text: String,
    provenance: Provenance,
}

/// The values of all flags, with validated syntax.
#[derive(Debug)]
pub(super) struct Values(BTreeMap<&'static str, FlagValue>);

impl Values {
    pub(super) fn defaults() -> Values {
        let mut values = Values(BTreeMap::new());
        for flag in table::flags().chain([&CLIENT_ALLOWED_CN]) {
            values.set(flag.name, flag.default.to_owned(), Provenance::Default);
        }
        values
    }

    pub(super) fn set(&mut self, flag: &'static str, text: String, provenance: Provenance) {
        self.0.insert(flag, FlagValue { text, provenance });
    }

    pub(super) fn text(&self, flag: &str) -> &str {
        &self.0[flag].text
    }

    /// `None` if the flag is empty.
    pub(super) fn path(&self, flag: &str) -> Option<PathBuf> {
        match self.text(flag) {
            "" => None,
            path => Some(PathBuf::from(path)),
        }
    }

    /// Returns a list's items. Empty items are kept only if they came from a file, where they are
    /// explicit.
    pub(super) fn list(&self, flag: &str) -> Vec<String> {
        let FlagValue { text, provenance } = &self.0[flag];
        if *provenance == Provenance::File {
            text.split_terminator(ITEM_END).map(str::to_owned).collect()
        } else {
            text.split(',').filter(|item| !item.is_empty()).map(str::to_owned).collect()
        }
    }

    pub(super) fn is_set(&self, flag: &str) -> bool {
        self.0[flag].provenance != Provenance::Default
    }

    /// Whether the flag was set on the command line or in the environment.
    pub(super) fn is_given(&self, flag: &str) -> bool {
        matches!(self.0[flag].provenance, Provenance::Environment | Provenance::CommandLine)
    }

    pub(super) fn count(&self, flag: &str) -> u64 {
        value::count(self.text(flag)).expect("checked when it was read")
    }

    pub(super) fn boolean(&self, flag: &str) -> bool {
        value::boolean(self.text(flag)).expect("checked when it was read")
    }

    pub(super) fn duration(&self, flag: &str) -> Duration {
        value::duration(self.text(flag)).expect("checked when it was read")
    }

    /// Returns `--initial-cluster`. etcd treats the default value as unset, even when it is given
    /// explicitly with a different `--name`.
    pub(super) fn initial_cluster(&self) -> &str {
        match self.text("initial-cluster") {
            "default=http://localhost:2380" => "",
            text => text,
        }
    }
}
