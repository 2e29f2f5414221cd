//! Stores the rows of a table anew while others read and write it.
//!
//! The rows are read at one timestamp S and go to the new table as table files; its indexes are filled from them. Then what was written to the
//! old table since S is found by the keys' versions, and the rows made of them are replaced, round after round, each up to a later
//! timestamp. The last round is for the time when nobody writes any more, and is short: the stores find its rows in their journals.
//!
//! All of that is at timestamps that are written down before anything is stored, and repeating a piece or a round changes nothing: so
//! another server can go on with it. What is not committed at S is written only by who has the job ([`Claim::hold`]).
//!
//! That works where a row's new form depends on the row alone. What needs the order of the rows (messages that count them, numbers that are
//! given to them) is left to [`crate::ddl::rebuild`].

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::stream::FuturesUnordered;
use futures::{StreamExt, TryStreamExt};
use rutile_client::{Client, KeyRange, KvPair, ScanOptions, Snapshot, Timestamp, TxnMode, TxnOptions};

use rutile_catalog::model::{HandleKind, TableId, TableInfo};
use rutile_catalog::table::{auto_id, index, row};
use rutile_error::{Error, Result};
use rutile_executor::bulk::blocking;
use rutile_executor::bulk::files::Files;
use rutile_executor::bulk::sort::{Chunk, ChunkBuilder};
use rutile_planner::context::StatementContext;

use super::{Copied, Copier, Written};
use crate::ddl::backfill;
use crate::ddl::backfill::pieces::Pieces;
use crate::ddl::job::claim::Claim;
use crate::ddl::job::progress::Progress;

/// Changed rows per transaction.
const BATCH_ROWS: usize = 512;
/// After a round over fewer changed rows the rest can be done while writers wait.
const ROWS_FEW: usize = 2000;
/// If it took no longer than this. Otherwise the stores have looked at all rows, as they had no journals of the changes.
const ROUND_SHORT: Duration = Duration::from_millis(300);
/// After so many such rounds they have them: one begins them, the next one starts before that.
const ROUNDS_UNJOURNALED: usize = 2;
/// Rounds before writers have to wait, however much they write.
const ROUNDS_MAX: usize = 12;

/// A copy that has what the old table had at a timestamp.
///
/// How far it is stands in the job's progress as well ([`Anchor`](rutile_catalog::model::job::Anchor)): another server goes on at the same timestamps.
pub struct Follower {
    copy: Copier,
    claim: Claim,
    at: Snapshot,
    rows: i64,
    last_auto_id: u64,
}

/// Whether each row can be stored anew on its own, under a key that follows from it.
fn is_each_for_itself(copy: &Copier) -> bool {
    let (old, new) = (&copy.old, &copy.new);
    let has_handles = new.handle != HandleKind::Hidden || old.handle == HandleKind::Hidden;
    let numbers = |table: &TableInfo| table.auto_column().map(|(_, column)| column.id);
    has_handles && (new.auto_column().is_none() || numbers(old) == numbers(new)) && copy.is_repeatable()
}

/// Whether rows have the same primary key as before.
fn keeps_keys(copy: &Copier) -> bool {
    let (old, new) = (&copy.old, &copy.new);
    let key = |table: &TableInfo, offset: usize| {
        let column = &table.columns[offset];
        (column.id, column.ty.unsigned)
    };
    // Tables that were exchanged for partitions brought rows with the same hidden keys.
    if old.partitioning.is_some() && old.handle == HandleKind::Hidden {
        return false;
    }
    match (&old.handle, &new.handle) {
        (HandleKind::Hidden, HandleKind::Hidden) => true,
        (HandleKind::Int { offset: a }, HandleKind::Int { offset: b }) => key(old, *a) == key(new, *b),
        _ => false,
    }
}

/// What all keys of a table begin with, in bytes.
fn common_len(new: &TableInfo) -> usize {
    row::row_prefix(new.id).len() - if new.partitioning.is_some() { size_of::<i64>() + 2 } else { 0 }
}

/// What tells whether an anchor is one of this copy.
pub fn first_id(old: &TableInfo, new: &TableInfo) -> TableId {
    new.ids_beside(old).first().copied().unwrap_or(new.id)
}

fn changes_since(ts: Timestamp) -> ScanOptions {
    ScanOptions { changed_since: Some(ts), follows_changes: true, ..ScanOptions::default() }
}

/// Has each region of the old table note what is written from now on, by asking it of one key.
async fn begin_journals(copy: &Copier, client: &Client) -> Result<()> {
    let now = client.snapshot(client.timestamp().await?);
    for id in copy.old.ids_beside(&copy.new) {
        for (_, part) in client.regions(&row::row_range(id)).await? {
            now.scan(KeyRange::point(&part.start), changes_since(now.ts())).collect().await?;
        }
    }
    Ok(())
}

impl Follower {
    /// Copies a table, and what is written to it meanwhile but for little. `None`: that has to be done row after row.
    pub async fn begin(
        copy: Copier,
        claim: Claim,
        ctx: &StatementContext,
        progress: &Progress,
    ) -> Result<Option<Follower>> {
        if !is_each_for_itself(&copy) {
            return Ok(None);
        }
        let client = &ctx.client;
        if progress.anchor().is_none() {
            begin_journals(&copy, client).await?;
        }
        let ts = progress.anchored(first_id(&copy.old, &copy.new), client).await?;
        let anchor = progress.anchor().unwrap_or_default();
        let (rows, last_auto_id) = (anchor.rows, anchor.last_auto_id);
        let at = client.snapshot(ts).in_background();
        let mut follower = Follower { copy: copy.aside(), claim, at, rows, last_auto_id };
        if let Some(bringing) = anchor.bringing {
            follower.at = client.snapshot(ts);
            // All was there but for what was written since.
            follower.bring(Timestamp(bringing), true, ctx).await?;
        } else {
            match follower.fill(ctx, progress).await {
                Ok(true) => {}
                Ok(false) => return Ok(None),
                Err(error) => {
                    ctx.check_cancelled()?;
                    // Said again as of the first row that it is true of.
                    follower.copy.judge(&follower.at, ctx).await?;
                    return Err(error);
                }
            }
            follower.fill_indexes(ctx, progress).await?;
        }
        // What follows does not rest for others: they write meanwhile, and wait in the end.
        follower.at = client.snapshot(follower.at.ts());
        let mut long_rounds = 0;
        for _ in 0..ROUNDS_MAX {
            let begun = Instant::now();
            if follower.catch_up(ctx, progress).await? < ROWS_FEW {
                if begun.elapsed() < ROUND_SHORT || long_rounds == ROUNDS_UNJOURNALED {
                    break;
                }
                long_rounds += 1;
            }
        }
        Ok(Some(follower))
    }

    async fn fill_indexes(&self, ctx: &StatementContext, progress: &Progress) -> Result<()> {
        let new = &self.copy.new;
        let secondary = new.indexes.iter().filter(|index| !new.is_clustered(index));
        let indexes: Vec<_> = secondary.map(|index| index.id).collect();
        if indexes.is_empty() {
            return Ok(());
        }
        let ids = new.ids_beside(&self.copy.old);
        for table in new.physical_tables().filter(|table| ids.contains(&table.id)) {
            backfill::fill(self.claim.id, &Arc::new(table.clone()), &indexes, progress, ctx).await?;
        }
        Ok(())
    }

    /// The rows as they were at the beginning; false if one cannot be copied by itself.
    async fn fill(&mut self, ctx: &StatementContext, progress: &Progress) -> Result<bool> {
        let ids = self.copy.old.ids_beside(&self.copy.new);
        let (is_one, mut is_whole) = (ids.len() == 1, false);
        for id in ids {
            let all = row::row_range(id);
            let mut pieces = Pieces::new(all.clone(), progress, &ctx.client);
            while let Some(piece) = pieces.next().await? {
                is_whole = is_one && piece == all;
                if !self.fill_piece(&piece, ctx, progress).await? {
                    return Ok(false);
                }
                let (rows, last_auto_id) = (self.rows, self.last_auto_id);
                progress
                    .finish_with(piece, |anchor| (anchor.rows, anchor.last_auto_id) = (rows, last_auto_id));
            }
        }
        if is_whole || keeps_keys(&self.copy) || self.are_all_there(ctx).await? {
            return Ok(true);
        }
        if let [id] = self.copy.old.ids_beside(&self.copy.new)[..] {
            // In one piece they meet.
            self.fill_piece(&row::row_range(id), ctx, progress).await?;
        }
        Ok(false)
    }

    /// Rows of different pieces that have a key in common are one in the copy.
    async fn are_all_there(&self, ctx: &StatementContext) -> Result<bool> {
        let mut there = 0;
        for id in self.copy.new.ids_beside(&self.copy.old) {
            there += backfill::count(&self.at, row::row_range(id), ctx).await? as i64;
        }
        Ok(there == self.rows)
    }

    async fn fill_piece(
        &mut self,
        piece: &KeyRange,
        ctx: &StatementContext,
        progress: &Progress,
    ) -> Result<bool> {
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        let is_divided = self.copy.old.partitioning.is_some() || self.copy.new.partitioning.is_some();
        let in_order = !is_divided && keeps_keys(&self.copy);
        let mut files = Files::new(self.at.ts(), common_len(&self.copy.new), in_order, ctx);
        let mut pages = self.at.scan(piece.clone(), ScanOptions::default()).into_pages().boxed();
        let mut working = FuturesUnordered::new();
        let mut at_end = false;
        while !at_end || !working.is_empty() {
            ctx.check_cancelled()?;
            let done: Option<Page> = tokio::select! {
                page = pages.try_next(), if !at_end && working.len() <= threads => {
                    match page? {
                        Some(page) => {
                            let copy = self.copy.clone();
                            working.push(blocking(move || convert(copy, page)));
                        }
                        None => at_end = true,
                    }
                    None
                }
                Some(done) = working.next() => Some(done?),
            };
            let Some(done) = done else { continue };
            if !done.is_plain {
                return Ok(false);
            }
            self.rows += done.rows as i64;
            self.last_auto_id = self.last_auto_id.max(done.last_auto_id);
            progress.pace(done.rows).await;
            if let Some(pair) = files.add(done.chunk).await? {
                return self.meets(&pair);
            }
        }
        match files.finish().await? {
            None => Ok(true),
            Some(pair) => self.meets(&pair),
        }
    }

    /// Two rows have this key. Hidden keys are given anew where rows are copied one after the other.
    fn meets(&self, pair: &KvPair) -> Result<bool> {
        let new = &self.copy.new;
        if new.handle == HandleKind::Hidden {
            return Ok(false);
        }
        let handle = row::handle_of_row_key(new, &pair.key)?;
        let row = row::decode_row(&self.copy.eval, new, &handle, &pair.value)?;
        let clustered = new.indexes.iter().find(|index| new.is_clustered(index));
        Err(clustered
            .map_or(Error::internal("two rows under one id"), |index| index::duplicate(new, index, &row)))
    }

    /// Brings what was written since the round before; answers how many rows that were.
    pub async fn catch_up(&mut self, ctx: &StatementContext, progress: &Progress) -> Result<usize> {
        let now = ctx.client.timestamp().await?;
        let (at, rows, last_auto_id) = (self.at.ts().0, self.rows, self.last_auto_id);
        progress.edit_anchor(|anchor| {
            (anchor.at, anchor.bringing) = (at, Some(now.0));
            (anchor.rows, anchor.last_auto_id) = (rows, last_auto_id);
        });
        // Known to the next server before anything is there in part.
        if !self.claim.note(progress, 0.0).await? {
            return Err(Error::SchemaChanged);
        }
        self.bring(now, false, ctx).await
    }

    /// The rows that were written up to `to` take the place of what the copy has of them. `again`: some may have done so before.
    async fn bring(&mut self, to: Timestamp, again: bool, ctx: &StatementContext) -> Result<usize> {
        let to = ctx.client.snapshot(to);
        // What goes makes room before anything comes: a value may have moved from row to row.
        let mut count = 0;
        for comes in [false, true] {
            for id in self.copy.old.ids_beside(&self.copy.new) {
                let mut pages = to.scan(row::row_range(id), changes_since(self.at.ts()));
                while let Some(page) = pages.next_page().await? {
                    let keys: Vec<Bytes> = page.into_iter().map(|pair| pair.key).collect();
                    for keys in keys.chunks(BATCH_ROWS) {
                        ctx.check_cancelled()?;
                        match comes {
                            true => self.put(keys, &to, ctx).await?,
                            false => self.remove(keys, again.then_some(&to), ctx).await?,
                        }
                    }
                    count += if comes { keys.len() } else { 0 };
                }
            }
        }
        self.at = to;
        Ok(count)
    }

    async fn remove(
        &mut self,
        keys: &[Bytes],
        also: Option<&Snapshot>,
        ctx: &StatementContext,
    ) -> Result<()> {
        let gone = self.stored(keys, &self.at).await?;
        self.rows -= gone.rows as i64;
        let txn = ctx.client.begin(optimistic()).await?;
        self.claim.hold(&txn).await?;
        let mut written = gone.written;
        if let Some(also) = also {
            written.extend(self.stored(keys, also).await?.written);
        }
        written.into_iter().try_for_each(|written| txn.delete(written.key))?;
        txn.commit().await?;
        Ok(())
    }

    async fn put(&mut self, keys: &[Bytes], to: &Snapshot, ctx: &StatementContext) -> Result<()> {
        let come = self.stored(keys, to).await?;
        self.rows += come.rows as i64;
        self.last_auto_id = self.last_auto_id.max(come.last_auto_id);
        let txn = ctx.client.begin(optimistic()).await?;
        self.claim.hold(&txn).await?;
        self.copy.put(come.written, &txn).await?;
        txn.commit().await?;
        Ok(())
    }

    /// What the new table has of these rows of the old one.
    async fn stored(&self, keys: &[Bytes], at: &Snapshot) -> Result<Made> {
        let found = at.batch_get(keys.to_vec()).await?;
        let mut copy = self.copy.clone();
        let mut made = Made::default();
        for (key, value) in &found {
            let (row, handle) = copy.row(key, value)?;
            copy.write(row, &handle, &mut made.written)?;
            made.rows += 1;
        }
        if copy.has_numbered {
            return Err(Error::internal("a row without a number came to a table that is being copied"));
        }
        made.last_auto_id = copy.last_auto_id;
        Ok(made)
    }

    /// The copy is complete: nobody has written since [`Follower::catch_up`].
    pub async fn finish(self, client: &Client) -> Result<Copied> {
        let Copier { old, new, .. } = &self.copy;
        if new.handle == HandleKind::Hidden {
            let last = auto_id::last_row_id(client, old.id).await?;
            auto_id::begin_row_ids_above(client, new.id, last).await?;
        }
        let next_auto_id =
            new.auto_column().filter(|_| self.last_auto_id > 0).map_or(0, |_| self.last_auto_id + 1);
        Ok(Copied { rows: self.rows.max(0) as u64, next_auto_id })
    }
}

/// What is written of some rows.
#[derive(Default)]
struct Made {
    written: Vec<Written>,
    rows: usize,
    last_auto_id: u64,
}

/// Rows of one page in their new form.
struct Page {
    chunk: Chunk,
    rows: u64,
    last_auto_id: u64,
    /// None of them asks for its place among the others.
    is_plain: bool,
}

fn convert(mut copy: Copier, page: Vec<KvPair>) -> Result<Page> {
    let before = copy.eval.warnings.count();
    let mut chunk = ChunkBuilder::with_capacity(common_len(&copy.new), page.len());
    for pair in &page {
        copy.eval.check_killed()?;
        let (row, handle) = copy.row(&pair.key, &pair.value)?;
        let id = copy.table_of(&row)?.id;
        chunk.push(&row::row_key(id, &handle), &row::encode_row(&copy.eval, &copy.new, &row)?)?;
    }
    let is_plain = !copy.has_numbered && copy.eval.warnings.count() == before;
    Ok(Page { chunk: chunk.sorted(), rows: page.len() as u64, last_auto_id: copy.last_auto_id, is_plain })
}

fn optimistic() -> TxnOptions {
    TxnOptions { mode: TxnMode::Optimistic, ..TxnOptions::default() }
}
