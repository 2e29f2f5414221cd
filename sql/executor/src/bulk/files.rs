//! Sorted pairs in, table files in the stores out.

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use rutile_client::{KvPair, Timestamp};
use rutile_expr::{Reservation, background};
use rutile_proto::kvrpcpb::CommandPri;
use tokio::sync::mpsc;

use super::sort::{Chunk, Merge, Sorted};
use super::{MEMORY_BYTES_MAX, Pace, blocking, spill};
use rutile_error::{Error, Result};
use rutile_planner::context::StatementContext;

/// Keys and values of one file, about.
pub const FILE_BYTES: usize = 16 << 20;
/// Less is divided into so many files all the same: nothing is written while the first one is merged, and nothing else beside the last one.
const FILES_MIN: usize = 12;
/// Each file costs some syncs.
const FILE_BYTES_MIN: usize = 2 << 20;
/// Files that are written at a time.
const FILES_AHEAD: usize = 2;
/// What comes in order is sent when it is so much.
const GROUP_BYTES: usize = 4 * FILE_BYTES;

/// What became of pairs.
pub enum Taken {
    /// So many were taken in.
    All(u64),
    /// This pair's key was there twice, with another value.
    Twice(KvPair),
}

/// Sends what a merge gives to the stores, file by file, as committed at `ts`. Nobody waits for it: it makes way for what clients ask.
pub async fn take_in(mut merge: Merge, ts: Timestamp, ctx: &StatementContext) -> Result<Taken> {
    let file_bytes =
        merge.bytes().map_or(FILE_BYTES, |all| (all / FILES_MIN).clamp(FILE_BYTES_MIN, FILE_BYTES));
    take_in_all(move || merge.next(), file_bytes, ts, Pace::MakesWay, ctx).await
}

/// Sends pairs, whose keys ascend, as [`take_in`] does.
pub async fn take_in_all(
    mut next: impl FnMut() -> Result<Option<KvPair>> + Send + 'static,
    file_bytes: usize,
    ts: Timestamp,
    pace: Pace,
    ctx: &StatementContext,
) -> Result<Taken> {
    let (files, receiver) = mpsc::channel(1);
    let merging = tokio::spawn(pace.run(move || {
        let (mut last, mut count): (Option<KvPair>, u64) = (None, 0);
        let mut expected = 0;
        loop {
            let (mut pairs, mut bytes) = (Vec::with_capacity(expected), 0);
            while bytes < file_bytes
                && let Some(pair) = next()?
            {
                if let Some(last) = pairs.last().or(last.as_ref()).filter(|last| last.key == pair.key) {
                    if last.value != pair.value {
                        return Ok((count, Some(pair)));
                    }
                    // An element that an array has twice.
                    continue;
                }
                bytes += pair.key.len() + pair.value.len();
                pairs.push(pair);
            }
            background::rest();
            last = pairs.last().cloned();
            count += pairs.len() as u64;
            expected = pairs.len();
            if pairs.is_empty() || files.blocking_send(pairs).is_err() {
                return Ok((count, None));
            }
        }
    }));
    let sent = send(receiver, ts, pace, ctx).await;
    match merging.await.map_err(|e| Error::internal(e.to_string()))?? {
        (_, Some(pair)) => Ok(Taken::Twice(pair)),
        (pairs, None) => sent.map(|()| Taken::All(pairs)),
    }
}

async fn send(
    mut files: mpsc::Receiver<Vec<KvPair>>,
    ts: Timestamp,
    pace: Pace,
    ctx: &StatementContext,
) -> Result<()> {
    let priority = match pace {
        Pace::MakesWay => CommandPri::Low,
        Pace::Straight => CommandPri::Normal,
    };
    let mut at_end = false;
    let mut sending = FuturesUnordered::new();
    while !at_end || !sending.is_empty() {
        tokio::select! {
            pairs = files.recv(), if !at_end && sending.len() < FILES_AHEAD => match pairs {
                Some(pairs) => {
                    ctx.check_cancelled()?;
                    sending.push(ctx.client.ingest(ts, pairs, priority));
                }
                None => at_end = true,
            },
            Some(taken) = sending.next() => taken?,
        }
    }
    Ok(())
}

/// Chunks on their way into files.
pub struct Files<'a> {
    ts: Timestamp,
    ctx: &'a StatementContext,
    /// What all keys begin with, in bytes.
    common: usize,
    /// Chunks come about in the order of their keys, and have none in common.
    in_order: bool,
    waiting: Vec<Sorted>,
    held: Reservation,
}

impl<'a> Files<'a> {
    /// Of pairs that are committed at `ts`.
    pub fn new(ts: Timestamp, common: usize, in_order: bool, ctx: &'a StatementContext) -> Files<'a> {
        Files { ts, ctx, common, in_order, waiting: Vec::new(), held: ctx.memory.reserve() }
    }

    /// Adds a chunk. Says what was the matter with those before.
    pub async fn add(&mut self, chunk: Chunk) -> Result<Option<KvPair>> {
        self.held.grow(chunk.bytes())?;
        self.waiting.push(Sorted::Here(chunk));
        if self.in_order && self.held.bytes() >= GROUP_BYTES {
            return self.finish().await;
        }
        if self.held.bytes() > MEMORY_BYTES_MAX.min(self.ctx.memory.quota_bytes() / 3) {
            spill(&mut self.waiting, self.common, Pace::MakesWay).await?;
            self.held.set(0);
        }
        Ok(None)
    }

    /// Sends what is left; gives a pair whose key was there before with another value.
    pub async fn finish(&mut self) -> Result<Option<KvPair>> {
        let (waiting, common) = (std::mem::take(&mut self.waiting), self.common);
        let merge = blocking(move || Merge::new(waiting, common)).await?;
        let taken = take_in(merge, self.ts, self.ctx).await?;
        self.held.set(0);
        Ok(match taken {
            Taken::Twice(pair) => Some(pair),
            Taken::All(_) => None,
        })
    }
}
