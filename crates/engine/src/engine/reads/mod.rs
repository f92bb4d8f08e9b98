//! Reads that span several shards at one revision.
//!
//! A range or a watcher's history is read by the client's core. It sends `Read` to each shard that
//! owns some of the keys, and merges the replies. If keys have moved meanwhile, it asks their new
//! owner.
//!
//! A digest (`HashKV`) or a lease's keys are read by core 0. It sends `QueryAll` to all cores, and
//! each replies with `All`. A digest repeats this exchange for each batch of versions.
//!
//! ```text
//! module       purpose
//! ranges       reads a range from several shards
//! counts       caches the shards' key counts for `ranges`
//! sharded      reads a watcher's history, and registers watchers
//! status       collects a status response from all cores
//! merging      merges the shards' replies for `ranges` and `sharded`
//! all_shards   on core 0: sends queries to all shards
//! searches     on core 0: checks the permissions for the keys of leases
//! queries      on every core: serves those queries
//! ```

pub mod all_shards;
mod counts;
pub mod merging;
pub mod queries;
pub mod ranges;
pub mod searches;
pub mod sharded;
pub mod status;
