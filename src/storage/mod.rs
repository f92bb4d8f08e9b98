//! Everything that reads or writes the data directory of a member. Only the certificates of `--auto-tls` there are
//! written by [`tls`](crate::tls).
//!
//! ```text
//! data_dir       creates and locks it; who the member is
//! logs           opens and reads the logs               forced   leaves the other members behind
//! checkpoints    checkpoint files                       mapped   memory-mapped files
//! background     the thread that builds checkpoints     backups  streams them to clients
//! disk_reserve   disk space for a full disk             files    atomic and durable changes of files
//!
//! verify, dump   check and print the directory of a member that is stopped
//! restore        makes a directory from a backup     convert  makes one from etcd's
//! ```
//!
//! Who reads what at a start is in [`node::run`](crate::node::run).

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
