//! Moves a server's connection to another thread.

use std::mem::{replace, take};

use bytes::Buf;

use super::{BdpPing, Block, Connection, Expecting, PeerLimits, Side};
use crate::flood_limit::FloodLimit;
use crate::hpack::{Decoder, Encoder};
use crate::stream::{Credit, End, Stream};

/// A connection without its output: what its client has to agree with. `S` is a stream's unsent data.
pub struct Suspended<S> {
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
    window_offset_max: i64,
    streams: Vec<SuspendedStream<S>>,
}

/// A [`Stream`] whose response has begun and goes on.
struct SuspendedStream<S> {
    id: u32,
    body: Vec<u8>,
    missing: Option<u64>,
    credit: Credit,
    is_received: bool,
    window_offset: i64,
    chunk: Option<S>,
}

impl<S> SuspendedStream<S> {
    fn new(id: u32, stream: Stream<impl Into<S>>) -> SuspendedStream<S> {
        let Stream { body, missing, credit, is_received, window_offset, chunk, .. } = stream;
        let chunk = chunk.map(Into::into);
        SuspendedStream { id, body, missing, credit, is_received, window_offset, chunk }
    }
}

impl<D: Buf> Connection<D> {
    /// Takes the state of an established connection that is not shutting down, and whose streams are
    /// all in the middle of a response. Afterwards, only its output may be used. That must be sent
    /// before the output of the resumed connection.
    pub fn suspend<S: From<D>>(&mut self) -> Option<Suspended<S>> {
        let is_responding =
            |it: &Stream<D>| it.is_responded && !it.is_ignored && matches!(it.end, End::Open);
        let can_move = self.streams.values().all(is_responding);
        let is_serving = self.expecting == Expecting::Anything && self.goaway_acked.is_none();
        if !can_move || !is_serving {
            return None;
        }
        Some(Suspended {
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
            window_offset_max: self.window_offset_max,
            streams: take(&mut self.streams)
                .into_iter()
                .map(|(id, it)| SuspendedStream::new(id, it))
                .collect(),
        })
    }

    /// Continues a suspended connection.
    pub fn resume<S>(state: Suspended<S>) -> Connection<D>
    where
        D: From<S>,
    {
        let mut connection = Connection {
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
            window_offset_max: state.window_offset_max,
            ..Connection::new(Side::Server, state.limits)
        };
        for suspended in state.streams {
            let SuspendedStream { id, body, missing, credit, is_received, window_offset, chunk } =
                suspended;
            let has_chunk = chunk.is_some();
            connection.body_bytes += body.capacity();
            let chunk = chunk.map(D::from);
            let stream = Stream {
                body,
                credit,
                is_received,
                window_offset,
                chunk,
                is_responded: true,
                ..Stream::new(0, missing)
            };
            connection.streams.insert(id, stream);
            if has_chunk {
                connection.schedule(id);
            }
        }
        connection
    }
}
