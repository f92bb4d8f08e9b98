//! Turns the plan of the memory into limits on tokens, responses and clients.

use cored_api::shares::Pools;
use cored_engine::memory::MemoryPlan;
use cored_frontend::{CONNECTION_BYTES, FrontLimits, STREAM_BYTES};

use super::governor;

/// The initial size of the kernel's receive buffer of a socket. A small member does not let it grow.
const RECEIVE_BUFFER_BYTES: usize = 128 << 10;

/// The leader holds several copies of a write's response within one turn, and has no reservation for
/// them if a follower has forwarded the write.
pub(crate) fn write_rows_bytes_max(plan: &MemoryPlan) -> usize {
    ((plan.responses / 4) as usize).clamp(2 << 20, cored_store::txn::RESPONSE_BYTES_MAX)
}

/// The simple tokens that a member stores. At about 250 bytes each, they take three quarters of the
/// budget for tokens.
pub(crate) fn tokens_max(plan: &MemoryPlan) -> usize {
    (plan.tokens / 4 * 3 / 250) as usize
}

/// The tokens that each core caches. A signed one takes up to a kilobyte, and they get the rest.
pub(crate) fn cached_tokens_max(plan: &MemoryPlan, cores: u16) -> usize {
    ((plan.tokens / 4 / 1024 / u64::from(cores)) as usize).clamp(1, 100_000)
}

/// The frontend's limits that follow from the plan. The connections get as much as with an empty
/// store; the governor lowers their budget as the data grows.
pub(crate) fn of_clients(plan: &MemoryPlan) -> FrontLimits {
    let connections_bytes = governor::connections_bytes(plan, 0) as usize;
    let all_streams_max = connections_bytes / STREAM_BYTES;
    // What may arrive for each of a thousand requests before they have memory.
    let waiting_bytes = (plan.connections / 1024) as usize;
    FrontLimits {
        connections_max: connections_bytes / 2 / CONNECTION_BYTES,
        // A client that knows its share waits for a stream, instead of being rejected.
        streams_max: u32::try_from(all_streams_max / 2).unwrap_or(u32::MAX),
        all_streams_max,
        pools: Pools {
            // The last message that a part admits can exceed it.
            requests: (plan.requests / 4 * 3) as usize,
            responses: (plan.responses / 3 * 2) as usize,
            local: (plan.responses / 12) as usize,
            connections: connections_bytes,
        },
        first_window_bytes: waiting_bytes.clamp(16 << 10, 128 << 10) as u32,
        receive_buffer_bytes: (waiting_bytes <= RECEIVE_BUFFER_BYTES)
            .then_some(RECEIVE_BUFFER_BYTES),
        ..FrontLimits::default()
    }
}
