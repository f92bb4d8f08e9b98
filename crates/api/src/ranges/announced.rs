//! Sends the rows of a range whose length the client has been told.
//!
//! The first pass over a range reads no values, so a corrupt one is found only in the middle of the
//! response. The leader then reads the range at the same revision, which gives the same bytes, and the
//! response continues with those that it still lacks.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};
use cored_engine::request::{Error, SLICE_BYTES};
use cored_proto::mvccpb::KeyValue;
use cored_store::txn::{RESPONSE_BYTES_MAX, TxnError};
use prost::encoding::message;

use crate::Sleep;
use crate::corruption::{ATTEMPTS_MAX, REPAIRING, RETRY_DELAY, corrupt_status, has_intact_peer};
use crate::ranges::large::Rows;
use crate::ranges::padding::{OpenRow, Padding};
use crate::shares::memory::Reservation;
use crate::status::Status;

pub(super) struct AnnouncedRows {
    rows: Rows,
    len_bytes: usize,
    sent_bytes: usize,
    open_row: Option<OpenRow>,
    /// Set once the leader has read the range.
    from_leader: Option<LeaderRows>,
}

/// The rows that have not been sent completely.
struct LeaderRows {
    rows: VecDeque<KeyValue>,
    /// How much of the first one has been sent.
    sent_bytes: usize,
}

impl AnnouncedRows {
    /// `len_bytes` is the size of all of `rows`, as their first pass has measured it.
    pub(super) fn new(rows: Rows, len_bytes: u64) -> AnnouncedRows {
        let len_bytes = len_bytes as usize;
        AnnouncedRows { rows, len_bytes, sent_bytes: 0, open_row: None, from_leader: None }
    }

    /// The next rows, or `None` at the end. The previous chunk must have been sent.
    pub(super) async fn next(
        &mut self,
        sleep: fn(Duration) -> Sleep,
    ) -> Result<Option<Bytes>, Status> {
        if self.from_leader.is_none() {
            match self.rows.next().await {
                Ok(Some(chunk)) => {
                    self.sent_bytes += chunk.len();
                    self.open_row =
                        OpenRow::after(self.open_row.take(), &chunk, self.rows.unfinished());
                    return Ok(Some(chunk));
                }
                Err(status) if status == Status::CORRUPT => {}
                end => return end,
            }
            let rows = Box::pin(self.read_at_leader(sleep)).await?;
            self.from_leader = Some(self.unsent(rows)?);
        }
        let tag = self.tag();
        let chunk = self.from_leader.as_mut().and_then(|rows| rows.next(tag));
        self.rows.reader.held.received(chunk.as_ref().map_or(0, Bytes::len));
        Ok(chunk)
    }

    /// Adds a replacement for the rows that have not been sent.
    pub(super) fn pad(&self, padding: &mut Padding) {
        let mut unsent_bytes = self.len_bytes - self.sent_bytes;
        if let Some(row) = &self.open_row {
            padding.close(row);
            unsent_bytes -= row.unsent_bytes();
        }
        padding.add_fields(unsent_bytes);
    }

    pub(super) fn into_held(self) -> Reservation {
        self.rows.into_held()
    }

    /// Returns all rows of the range, and keeps memory for them. If this member is the leader, waits
    /// until it has transferred the leadership.
    async fn read_at_leader(
        &mut self,
        sleep: fn(Duration) -> Sleep,
    ) -> Result<Vec<KeyValue>, Status> {
        let reader = &mut self.rows.reader;
        let queue = &reader.queue;
        // The reservation may also cover other parts of the response, and the slices of later ranges.
        let held_bytes = reader.held.bytes() + self.len_bytes;
        let account = reader.held.account().clone();
        // What holds memory of the pool must not wait for more.
        reader.held = account.reserve(0).await;
        for _ in 0..ATTEMPTS_MAX {
            if self.len_bytes > RESPONSE_BYTES_MAX || !has_intact_peer(queue).await? {
                break;
            }
            let held = account.reserve(held_bytes).await;
            match queue.rows_at_leader(&reader.range, held).await {
                Ok((rows, held)) => {
                    reader.held = held.start_sending(held_bytes);
                    return Ok(rows);
                }
                Err(Error::Corrupt | Error::LeaderChanged) => sleep(RETRY_DELAY).await,
                // Only this member has pinned the revision, and it has no limit on the response.
                Err(Error::Rejected(
                    TxnError::Compacted | TxnError::ResponseTooLarge | TxnError::TooMuchWork,
                )) => break,
                Err(error) => return Err(error.into()),
            }
        }
        Err(corrupt_status(queue).await)
    }

    /// Drops the rows that have been sent. Fails if `rows` are not what was announced.
    fn unsent(&self, rows: Vec<KeyValue>) -> Result<LeaderRows, Status> {
        let row_bytes = |row: &KeyValue| message::encoded_len(self.tag(), row);
        if rows.iter().map(row_bytes).sum::<usize>() != self.len_bytes {
            return Err(REPAIRING);
        }
        let mut rows = VecDeque::from(rows);
        let mut sent_bytes = self.sent_bytes;
        while let Some(sent) = rows.pop_front_if(|row| row_bytes(row) <= sent_bytes) {
            sent_bytes -= row_bytes(&sent);
        }
        Ok(LeaderRows { rows, sent_bytes })
    }

    /// The number of the rows' protobuf field.
    fn tag(&self) -> u32 {
        u32::from(self.rows.field_key >> 3)
    }
}

impl LeaderRows {
    fn next(&mut self, tag: u32) -> Option<Bytes> {
        let mut chunk = BytesMut::new();
        while chunk.len() < SLICE_BYTES
            && let Some(row) = self.rows.pop_front()
        {
            message::encode(tag, &row, &mut chunk);
        }
        chunk.advance(std::mem::take(&mut self.sent_bytes));
        if chunk.is_empty() { None } else { Some(chunk.freeze()) }
    }
}
