//! Reads that span several shards at one revision.
//!
//! ```text
//! client's core    Read ─▶ the shards that own keys of the range      ranges, histories, new watchers
//! client's core    merges the parts. Retries for keys that have moved meanwhile
//!
//! core 0           QueryAll ─▶ all cores                              digests, keys of leases
//! each core        All ─▶ core 0                                      for a digest: the next records, repeatedly
//! ```
//!
//! ```text
//! ranges       ranges, page by page                    counts    reuses other shards' counts
//! sharded      histories, and the status               merging   merges the parts of both
//! all_shards   on core 0: queries to all shards        queries   on every core: serves them
//! ```

pub mod all_shards;
mod counts;
pub mod merging;
pub mod queries;
pub mod ranges;
pub mod sharded;
