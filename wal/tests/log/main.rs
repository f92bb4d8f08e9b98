//! Tests the log. Records reported durable must be recovered in order, or opening must fail with
//! the location of the corruption. `direct` uses real files. Most other tests use a simulated disk,
//! with one module for each kind of failure.

mod corruption;
mod crashes;
mod direct;
mod disk;
mod failures;
mod filling;
mod full;
mod idle;
mod model;
mod opening;
mod recycling;
