//! Existing etcd configurations and procedures must work unchanged with cored. Every case runs
//! against both servers, so a wrong expectation about etcd fails too.
//!
//! ```sh
//! cargo test --test integration drop_in::                 # cored
//! cargo test --test integration drop_in:: -- --ignored    # etcd 3.7
//! ```
//!
//! The etcd binary is `CORED_TEST_ETCD`, or the one built by `tests/clients/run.sh`.

/// Turns each `fn name(subject: Subject)` into the tests `name::cored` and `name::etcd`.
macro_rules! on_both {
    ($($name:ident),+ $(,)?) => {$(
        mod $name {
            #[test]
            fn cored() {
                super::$name(crate::drop_in::Subject::Cored);
            }

            #[test]
            #[ignore = "needs an etcd"]
            fn etcd() {
                super::$name(crate::drop_in::Subject::Etcd);
            }
        }
    )+};
}

mod certificates;
mod configs;
mod runbooks;

use std::path::PathBuf;

use crate::common;
use crate::common::ServerSetup;

/// The server that a case runs against.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Subject {
    Cored,
    Etcd,
}

impl Subject {
    /// The server's binary. Panics if etcd is missing, so that a requested test never passes
    /// silently.
    fn binary(self) -> PathBuf {
        let built = || PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("target/clients/server");
        let binary = match self {
            Subject::Cored => common::binary(),
            Subject::Etcd => std::env::var_os("CORED_TEST_ETCD").map_or_else(built, PathBuf::from),
        };
        assert!(binary.is_file(), "no server at {}: see CORED_TEST_ETCD", binary.display());
        binary
    }

    /// A new directory and free ports for this server, for [`common::Server::start_in`].
    fn place(self) -> ServerSetup {
        ServerSetup { binary: self.binary(), ..ServerSetup::new() }
    }
}
