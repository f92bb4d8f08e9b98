//! Tests of the real binaries, through their flags, signals, files and ports. They are one test
//! binary, so that [`common`] and the dependencies are compiled and linked once. To run one module:
//! `cargo test --test integration kill_nine::`.

mod common;

mod abusive_clients;
mod archive;
mod auth;
mod bad_input;
mod blind_tools;
mod cluster;
mod cluster_faults;
mod commands;
mod conditions;
mod costs;
mod differences;
mod drop_in;
mod dump;
mod errors;
mod every_caller;
mod every_method;
mod exit_codes;
mod expensive_inputs;
mod failing_disks;
mod follow;
mod full_disk;
mod identity;
mod impostor;
mod io;
mod kill_nine;
mod large_responses;
mod log;
mod maintenance;
mod memory_soak;
mod moving_streams;
mod network;
mod old_data;
mod parked_calls;
mod priority;
mod profile;
mod random_workload;
mod repair;
mod restarts;
mod revisions;
mod roster;
mod round_trips;
mod same_as_etcd;
mod shards;
mod small_memory;
mod staging;
mod standby_faults;
mod standby_history;
mod start_stop;
mod ten_years;
mod tenants;
mod tls;
mod upgrade;
