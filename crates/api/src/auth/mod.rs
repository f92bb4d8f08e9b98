//! Who is calling, and what they may do. The `Auth` service, which changes users and roles, is with
//! the other services.

pub(crate) mod authorize;
pub mod jwt;
pub mod logins;
pub mod passwords;
pub mod sessions;
pub mod signatures;
pub mod tokens;
mod work_queue;
