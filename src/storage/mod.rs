//! All access to a member's data directory, except for the `--auto-tls` certificates, which
//! [`tls`](crate::tls) writes.
//!
//! ```text
//! data_dir       creates and locks it; the member's identity
//! logs           opens and reads the logs               forced   --force-new-cluster
//! checkpoints    checkpoint files                       mapped   memory-mapped files
//! background     the thread that builds checkpoints     backups  streams them to clients
//! disk_reserve   emergency space for a full disk        files    atomic and durable file operations
//!
//! verify, dump   check and print a stopped member's directory
//! restore        creates a directory from a backup      convert  converts etcd's in place
//! ```
//!
//! [`node::run`](crate::node::run) shows the order in which these are used at startup.

pub(crate) mod background;
pub(crate) mod backups;
pub(crate) mod checkpoints;
pub(crate) mod convert;
pub(crate) mod data_dir;
pub(crate) mod disk_reserve;
pub mod dump;
pub(crate) mod files;
pub(crate) mod forced;
pub(crate) mod logs;
pub(crate) mod mapped;
pub mod restore;
pub mod verify;

pub use data_dir::DB_PLACEHOLDER;
