//! Tests the log on a simulated disk. Records reported durable must be recovered in order, or
//! opening must fail with the location of the corruption. Each module covers one kind of failure.

mod crashes;
mod damage;
mod disk;
mod failures;
mod full;
mod idle;
mod model;
mod recycling;
