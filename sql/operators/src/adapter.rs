//! Runs a single DataFusion operator over a stream of batches.

use std::fmt;
use std::sync::{Arc, LazyLock};

use arrow::array::{RecordBatch, UInt64Array};
use arrow::compute::SortOptions;
use arrow::datatypes::{DataType, Field, Schema, SchemaRef};
use datafusion_common::tree_node::TreeNodeRecursion;
use datafusion_common::{DataFusionError, Result as DfResult};
use datafusion_execution::config::SessionConfig;
use datafusion_execution::runtime_env::RuntimeEnv;
use datafusion_execution::{SendableRecordBatchStream, TaskContext};
use datafusion_physical_expr::expressions::Column;
use datafusion_physical_expr::{EquivalenceProperties, Partitioning};
use datafusion_physical_expr_common::physical_expr::PhysicalExpr;
use datafusion_physical_expr_common::sort_expr::{LexOrdering, PhysicalSortExpr};
use datafusion_physical_plan::execution_plan::{Boundedness, EmissionType};
use datafusion_physical_plan::sorts::sort::SortExec;
use datafusion_physical_plan::stream::RecordBatchStreamAdapter;
use datafusion_physical_plan::{
    DisplayAs, DisplayFormatType, ExecutionPlan, PlanProperties, ReplaceChildrenOptions,
};
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use parking_lot::Mutex;
use rutile_base::MemoryTracker;
use rutile_error::Result;
use rutile_types::batch_size::BATCH_ROWS_MAX;

use crate::error::{from_datafusion, to_datafusion};
use crate::memory_pool::{StatementPool, working_bytes};
use crate::spill;

/// Creates a task context like [`task_context`], whose operators produce batches of at most `rows`.
#[must_use]
pub fn task_context_with_batches(memory: &Arc<MemoryTracker>, rows: usize) -> Arc<TaskContext> {
    context_with_pool(memory, false, rows)
}

/// Creates a task context whose operators charge the statement's memory tracker.
pub fn task_context(memory: &Arc<MemoryTracker>) -> Arc<TaskContext> {
    task_context_with_batches(memory, BATCH_ROWS_MAX)
}

/// Creates a task context for a sort, which leaves memory for merging and produces batches of at most `rows`.
#[must_use]
pub fn sort_context(memory: &Arc<MemoryTracker>, rows: usize) -> Arc<TaskContext> {
    context_with_pool(memory, true, rows)
}

fn context_with_pool(memory: &Arc<MemoryTracker>, is_for_sort: bool, batch_rows: usize) -> Arc<TaskContext> {
    static CONFIG: LazyLock<SessionConfig> =
        LazyLock::new(|| SessionConfig::new().with_batch_size(BATCH_ROWS_MAX).with_target_partitions(1));
    static RUNTIME: LazyLock<RuntimeEnv> =
        LazyLock::new(|| RuntimeEnv { disk_manager: spill::disk_manager(), ..RuntimeEnv::default() });
    let pool = Arc::new(StatementPool { memory: Arc::clone(memory), is_for_sort });
    // Memory that a sort reserves for merging its spill files.
    let merge_reservation_bytes = working_bytes(memory) / 2;
    let config = if merge_reservation_bytes < CONFIG.options().execution.sort_spill_reservation_bytes {
        CONFIG.clone().with_sort_spill_reservation_bytes(merge_reservation_bytes)
    } else {
        CONFIG.clone()
    };
    let config = if batch_rows < BATCH_ROWS_MAX { config.with_batch_size(batch_rows) } else { config };
    let runtime = RuntimeEnv { memory_pool: pool, ..RUNTIME.clone() };
    Arc::new(TaskContext::new(
        None,
        String::new(),
        config,
        Default::default(),
        Default::default(),
        Default::default(),
        Default::default(),
        Arc::new(runtime),
    ))
}

/// Executes an operator whose inputs were created by [`input`].
///
/// # Errors
///
/// Fails if DataFusion cannot start the operator.
pub fn execute(operator: Arc<dyn ExecutionPlan>, task: &Arc<TaskContext>) -> Result<Batches> {
    let rows = operator.execute(0, Arc::clone(task)).map_err(from_datafusion)?;
    Ok(rows.map_err(from_datafusion).boxed())
}

/// Sorts rows and returns the first `fetch` of them. The sort is stable, so paginated queries neither repeat
/// nor skip rows.
///
/// # Errors
///
/// Fails if DataFusion cannot start the sort.
pub fn stable_top_n(
    rows: Batches,
    schema: &SchemaRef,
    mut ordering: Vec<PhysicalSortExpr>,
    fetch: Option<usize>,
    task: &Arc<TaskContext>,
) -> Result<Batches> {
    let row_number_index = schema.fields().len();
    let mut fields = schema.fields().to_vec();
    fields.push(Arc::new(Field::new("", DataType::UInt64, false)));
    let numbered = Arc::new(Schema::new(fields));
    let output = Arc::clone(&numbered);
    let mut next = 0;
    let rows = rows.map(move |batch| {
        let batch = batch?;
        let numbers = next..next + batch.num_rows() as u64;
        next = numbers.end;
        let mut columns = batch.columns().to_vec();
        columns.push(Arc::new(UInt64Array::from_iter_values(numbers)));
        Ok(RecordBatch::try_new(Arc::clone(&output), columns)?)
    });
    let options = SortOptions::default();
    ordering.push(PhysicalSortExpr { expr: Arc::new(Column::new("", row_number_index)), options });
    let Some(ordering) = LexOrdering::new(ordering) else { return Ok(rows.boxed()) };
    let sort = SortExec::new(ordering, input(rows.boxed(), numbered)).with_fetch(fetch);
    let schema = Arc::clone(schema);
    let sorted = execute(Arc::new(sort), task)?.map(move |batch| {
        let batch = batch?;
        rutile_types::array::from_arrays(
            &schema,
            batch.columns()[..row_number_index].to_vec(),
            batch.num_rows(),
        )
    });
    Ok(sorted.boxed())
}

/// Wraps a stream as an operator input that can be executed once.
#[must_use]
pub fn input(stream: Batches, schema: SchemaRef) -> Arc<dyn ExecutionPlan> {
    let properties = PlanProperties::new(
        EquivalenceProperties::new(Arc::clone(&schema)),
        Partitioning::UnknownPartitioning(1),
        EmissionType::Incremental,
        Boundedness::Bounded,
    );
    Arc::new(StreamExec { stream: Mutex::new(Some(stream)), schema, properties: Arc::new(properties) })
}

struct StreamExec {
    stream: Mutex<Option<Batches>>,
    schema: SchemaRef,
    properties: Arc<PlanProperties>,
}

impl fmt::Debug for StreamExec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Input")
    }
}

impl DisplayAs for StreamExec {
    fn fmt_as(&self, _: DisplayFormatType, f: &mut fmt::Formatter) -> fmt::Result {
        f.write_str("Input")
    }
}

impl ExecutionPlan for StreamExec {
    fn name(&self) -> &str {
        "Input"
    }

    fn properties(&self) -> &Arc<PlanProperties> {
        &self.properties
    }

    fn children(&self) -> Vec<&Arc<dyn ExecutionPlan>> {
        Vec::new()
    }

    fn replace_children(
        self: Arc<Self>,
        _: Vec<Arc<dyn ExecutionPlan>>,
        _: ReplaceChildrenOptions,
    ) -> DfResult<Arc<dyn ExecutionPlan>> {
        Ok(self)
    }

    fn with_new_children(
        self: Arc<Self>,
        _: Vec<Arc<dyn ExecutionPlan>>,
    ) -> DfResult<Arc<dyn ExecutionPlan>> {
        Ok(self)
    }

    fn apply_expressions(
        &self,
        _: &mut dyn FnMut(&Arc<dyn PhysicalExpr>) -> DfResult<TreeNodeRecursion>,
    ) -> DfResult<TreeNodeRecursion> {
        Ok(TreeNodeRecursion::Continue)
    }

    fn execute(&self, _: usize, _: Arc<TaskContext>) -> DfResult<SendableRecordBatchStream> {
        let stream = self.stream.lock().take();
        // Only a nested loop join executes an input again, after it has run out of memory.
        let stream = stream.ok_or_else(|| {
            DataFusionError::ResourcesExhausted("operator input was executed twice".to_owned())
        })?;
        Ok(Box::pin(RecordBatchStreamAdapter::new(Arc::clone(&self.schema), stream.map_err(to_datafusion))))
    }
}

/// A stream of record batches.
pub type Batches = BoxStream<'static, Result<RecordBatch>>;
