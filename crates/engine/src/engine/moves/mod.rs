//! Moves key ranges between shards to balance the load across cores (R10). A move is a control
//! record, and every member carries it out when it applies that record.
//!
//! ```text
//! who               step                     effect or condition
//! leader's core 0   Claim ─▶ old owner       latches the range; new writes to it wait
//! leader's core 0   logs the move            nothing has moved yet
//! each core         applies the record       requests for the range now wait at the new owner
//! core 0            HandOver ─▶ old owner    waits while a checkpoint freezes or swaps the shards
//! old owner         Keys ─▶ new owner        references to its versions, leased keys and watchers
//! new owner         Arrived ─▶ core 0        a follower resumes applying later records
//! leader's core 0   Release ─▶ old owner     the waiting writes go to the new owner
//! ```
//!
//! A move is optional, so it waits only briefly for a transaction that holds some of its keys. It
//! then sends `Withdraw`, and gives up.
//!
//! The *hand-over*, from `HandOver` to `Arrived`, needs no quorum, and continues even if the role
//! changes. It copies nothing: the old owner seals what it has, and both owners read that. They then
//! adopt the leased keys and the watchers in small steps. The sealed versions stay until the next
//! checkpoint, which a move does not start. The balancer waits for it if reads would otherwise have to
//! consult too many layers.
//!
//! `director` has core 0's steps, `steps` has those of the two owners, and `loads` collects the
//! load reports for the balancer.

pub mod director;
pub mod loads;
pub mod steps;
