//! Grace hash join, for build sides that exceed the statement's share of memory.
//!
//! Both sides are spilled to files, partitioned by a hash of the join keys, so that matching rows end up in
//! the same partition. The partitions are then joined one at a time, each in memory or by partitioning it
//! again. See Kitsuregawa et al., "Application of Hash to Data Base Machine and Its Architecture" (1983).

use std::sync::Arc;

use arrow::array::UInt32Array;
use arrow::compute::{BatchCoalescer, take_record_batch};
use arrow::datatypes::SchemaRef;
use datafusion_common::hash_utils::{RandomState, create_hashes};
use datafusion_common::utils::memory::RecordBatchMemoryCounter;
use futures::{FutureExt, StreamExt, TryStreamExt};
use rutile_error::Result;
use rutile_expr::Expr;
use rutile_operators::error::from_datafusion;
use rutile_operators::memory_pool::may_buffer;
use rutile_planner::plan::SchemaRef as PlanSchemaRef;
use rutile_planner::plan::physical::HashJoin;
use rutile_types::batch_size::{BATCH_ROWS_MAX, string_bytes};

use super::hash_index::INDEX_BYTES_PER_ROW;
use super::{hash_join_in_memory, replay};
use crate::context::BatchFile;
use crate::operator::{ExecContext, RowStream, cooperative};

/// The build side spills when its rows or their hash index exceed the remaining memory divided by this.
const MEMORY_DIVISOR: usize = 3;
/// Number of partitions per side.
const PARTITIONS: usize = 32;
/// Size of the strings at which the buffered rows of a partition are written, however few they are.
const BUFFER_BYTES_MAX: usize = 256 << 10;
/// Maximum depth of repartitioning. More levels would not help, as rows with the same key cannot be
/// separated.
const DEPTH_MAX: u64 = 2;

/// Joins the build and probe streams, spilling if necessary. `depth` is the current level of repartitioning.
pub(super) fn run(
    join: Arc<HashJoin>,
    (mut build, probe): (RowStream, RowStream),
    schema: PlanSchemaRef,
    ctx: ExecContext,
    depth: u64,
) -> RowStream {
    let started = async move {
        let mut memory = ctx.statement.memory.reserve();
        let statement = &ctx.statement.memory;
        let used_before = statement.used_bytes();
        let floor = statement.share_bytes_min().min(statement.quota_bytes().saturating_sub(used_before));
        // The share is read for each batch, because it falls when other large statements start.
        let bytes_max = || statement.share_bytes().saturating_sub(used_before).max(floor) / MEMORY_DIVISOR;
        let mut counter = RecordBatchMemoryCounter::new();
        let mut bytes = 0;
        let mut index_bytes = 0;
        let mut buffered = Vec::new();
        while bytes.max(index_bytes) <= bytes_max() || depth == DEPTH_MAX {
            let Some(batch) = build.next().await else {
                drop(memory);
                return hash_join_in_memory(&join, buffered, probe, &schema, &ctx);
            };
            let batch = batch?;
            let batch_bytes = counter.count_batch(&batch);
            bytes += batch_bytes;
            index_bytes += batch.num_rows() * INDEX_BYTES_PER_ROW;
            buffered.push(batch);
            if depth == DEPTH_MAX {
                memory.resize(bytes)?;
            } else if !may_buffer(statement, memory.bytes(), batch_bytes) || memory.resize(bytes).is_err() {
                break;
            }
            ctx.wait_for_memory().await?;
        }
        let (build_plan, probe_plan) = join.build_and_probe();
        let keys = |is_build: bool| {
            let is_left = is_build != join.build_right;
            let key = |(left, right): &(Expr, Expr)| if is_left { left.clone() } else { right.clone() };
            join.on.iter().map(key).collect::<Vec<_>>()
        };
        let build = replay(buffered).chain(build).boxed();
        let build = split(build, keys(true), build_plan.schema.arrow(), depth, &ctx).await?;
        drop(memory);
        let probe = split(probe, keys(false), probe_plan.schema.arrow(), depth, &ctx).await?;
        let parts = futures::stream::iter(build.into_iter().zip(probe));
        let parts = parts.map(move |(build, probe)| {
            let join = Arc::clone(&join);
            let schema = Arc::clone(&schema);
            let ctx = ctx.clone();
            run(join, (build, probe), schema, ctx, depth + 1)
        });
        Ok(parts.flatten().boxed())
    };
    started.boxed().into_stream().try_flatten().boxed()
}

/// Spills `rows` into hash partitions and returns a stream for each.
async fn split(
    mut rows: RowStream,
    keys: Vec<Expr>,
    schema: SchemaRef,
    depth: u64,
    ctx: &ExecContext,
) -> Result<Vec<RowStream>> {
    let mut parts = Vec::with_capacity(PARTITIONS);
    for _ in 0..PARTITIONS {
        parts.push(SpillPartition {
            file: BatchFile::default(),
            rows: BatchCoalescer::new(Arc::clone(&schema), BATCH_ROWS_MAX / 8),
            bytes: 0,
        });
    }
    let state = RandomState::with_seed(depth + 1);
    while let Some(batch) = rows.next().await {
        let batch = batch?;
        let keys = keys.iter().map(|key| key.eval(&ctx.eval, &batch)).collect::<Result<Vec<_>>>()?;
        let mut hashes = vec![0; batch.num_rows()];
        create_hashes(&keys, &state, &mut hashes).map_err(from_datafusion)?;
        let mut row_indices: Vec<Vec<u32>> = vec![Vec::new(); PARTITIONS];
        for (row, hash) in hashes.iter().enumerate() {
            row_indices[(hash >> 32) as usize % PARTITIONS].push(row as u32);
        }
        for (part, indices) in parts.iter_mut().zip(row_indices).filter(|(_, places)| !places.is_empty()) {
            let taken = take_record_batch(&batch, &UInt32Array::from(indices))?;
            part.bytes += string_bytes(taken.columns());
            part.rows.push_batch(taken)?;
            if part.bytes > BUFFER_BYTES_MAX {
                part.bytes = 0;
                part.rows.finish_buffered_batch()?;
            }
            part.write()?;
        }
    }
    let mut readers = Vec::with_capacity(PARTITIONS);
    for mut part in parts {
        part.rows.finish_buffered_batch()?;
        part.write()?;
        let batches = futures::stream::iter(part.file.reader()).boxed();
        readers.push(cooperative::with_yielding(batches, ctx));
    }
    Ok(readers)
}

/// One partition's spill file and the rows buffered for it.
struct SpillPartition {
    file: BatchFile,
    rows: BatchCoalescer,
    /// An upper bound on the size of the buffered strings.
    bytes: usize,
}

impl SpillPartition {
    fn write(&mut self) -> Result<()> {
        while let Some(batch) = self.rows.next_completed_batch() {
            self.file.append(&batch)?;
        }
        Ok(())
    }
}
