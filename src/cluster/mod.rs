//! How a member finds the others, and what it asks them before it has links to them.

pub(crate) mod bootstrap;
pub(crate) mod discovery;
pub(crate) mod peers;
