//! Moves a server's connection to another thread.

use std::mem::{replace, take};

use bytes::Buf;

use super::{BdpPing, Block, Connection, Expecting, PeerLimits, Side};
use crate::flood_limit::FloodLimit;
use crate::hpack::{Decoder, Encoder};
use crate::stream::Credit;

/// A connection without streams or output: what its client has to agree with.
pub struct Suspended {
    limits: PeerLimits,
    partial: Vec<u8>,
    block: Option<Block>,
    decoder: Decoder,
    encoder: Encoder,
    flood_limit: FloodLimit,
    bdp: BdpPing,
    last: u32,
    ended: std::collections::VecDeque<u32>,
    credit: Credit,
    window: i64,
    stream_window: i64,
}

impl<D: Buf> Connection<D> {
    /// Takes the state of an established connection that has no streams and no output, and is not
    /// shutting down. This one must not be used afterwards.
    pub fn suspend(&mut self) -> Option<Suspended> {
        let is_idle = self.streams.is_empty() && self.out.is_empty();
        let is_serving = self.expecting == Expecting::Anything && self.goaway_acked.is_none();
        (is_idle && is_serving).then(|| Suspended {
            limits: self.limits.clone(),
            partial: take(&mut self.partial),
            block: self.block.take(),
            decoder: take(&mut self.decoder),
            encoder: take(&mut self.encoder),
            flood_limit: take(&mut self.flood_limit),
            bdp: self.bdp,
            last: self.last,
            ended: take(&mut self.ended),
            credit: replace(&mut self.credit, Credit::new(0)),
            window: self.window,
            stream_window: self.stream_window,
        })
    }

    /// Continues a suspended connection.
    pub fn resume(state: Suspended) -> Connection<D> {
        Connection {
            expecting: Expecting::Anything,
            partial: state.partial,
            block: state.block,
            decoder: state.decoder,
            encoder: state.encoder,
            flood_limit: state.flood_limit,
            bdp: state.bdp,
            last: state.last,
            ended: state.ended,
            credit: state.credit,
            // The client has the preface already.
            out: Vec::new(),
            window: state.window,
            stream_window: state.stream_window,
            ..Connection::new(Side::Server, state.limits)
        }
    }
}
