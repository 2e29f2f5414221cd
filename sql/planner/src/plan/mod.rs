//! Query plans: the data structures that the binder and optimizer produce, the executor runs and EXPLAIN
//! prints. This module does no I/O.

pub mod advice;
pub mod dml;
pub mod estimate;
pub mod explain;
pub mod explain_format;
mod explain_table;
mod explain_tree;
pub mod exprs;
pub mod logical;
pub mod physical;
pub mod privileges;
mod query_block;
pub mod range;
pub mod schema;
pub(crate) mod two_stage;

pub use dml::{
    Assignment, DeletePlan, DmlTarget, InsertPlan, InsertSource, InsertTarget, InsertValue, UpdatePlan,
};
pub use explain_format::Format;
pub use logical::LogicalPlan;
pub use physical::{PhysicalNode, PhysicalPlan};
pub use schema::{ColumnId, OutputColumn, Schema, SchemaRef};

use std::ops::RangeInclusive;
use std::sync::Arc;

use rutile_expr::fulltext::SearchMode;
use rutile_expr::{Expr, SideEffect};
use rutile_types::field_type::Family;
use rutile_types::{Collation, Datum, FieldType};

use rutile_auth::Privileges;
use rutile_schema::model::{IndexInfo, StoredProgram, TableInfo};

/// A bound and optimized statement: immutable, and shared between executions by the plan cache.
#[derive(Debug, Clone)]
pub struct Plan {
    pub body: PlanBody,
    /// Other plans for a query, which compete with `body` if that exceeds its estimate.
    pub rivals: Option<Arc<physical::Rivals>>,
    pub ctes: Vec<CtePlan>,
    /// The LIMIT of a query with SQL_CALC_FOUND_ROWS. It is applied to the result, so that all rows can be
    /// counted.
    pub found_rows_limit: Option<logical::LimitClause>,
    /// The subqueries that are not Apply nodes or joins. The subqueries that run before the body run in this
    /// order.
    pub subqueries: Vec<SubqueryPlan>,
    /// The parameter (`?`) types that the plan was built for. Slots are numbered in this order: these
    /// parameters, the slots of a generic plan, the slots of `subqueries`.
    pub params: Vec<FieldType>,
    /// The type of each parameter, if its context determines one. Empty unless the plan was built without
    /// parameter values, to prepare the statement.
    pub derived_params: Vec<Option<DerivedParam>>,
    /// The row estimates that the plan was chosen for. Empty if it reads all of its tables by key.
    pub estimates: Vec<estimate::ScanEstimate>,
    /// The parameters in LIMIT clauses that are variables of a stored program, each with the values for which
    /// the plan is valid.
    pub limit_variables: Vec<(usize, RangeInclusive<u64>)>,
    /// Whether the plan was built with the hints of a plan binding.
    pub from_binding: bool,
    /// The tables and views of the statement as written, including those that the optimizer eliminated.
    pub uses: Vec<TableUse>,
    /// The calls of stored functions.
    pub routines: Vec<RoutineUse>,
    /// Properties that determine how the plan is run.
    pub properties: PlanProperties,
}

/// The type that the context of a parameter (`?`) suggests.
#[derive(Debug, Clone, serde::Serialize, serde::Deserialize)]
pub struct DerivedParam {
    pub ty: FieldType,
    /// Whether the value is stored as `ty` without taking part in an expression.
    pub is_assigned: bool,
}

impl DerivedParam {
    /// Returns the type that is reported for strings, and for parameters whose context suggests no type.
    pub fn default_type() -> FieldType {
        FieldType::varchar(16_383, Collation::DEFAULT)
    }
}

/// Properties that determine how a plan is run. They cover subqueries and views too.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PlanProperties {
    /// The plan inserts, updates or deletes rows.
    pub writes: bool,
    /// The plan has a locking clause, or is not DML and locks implicitly: under SERIALIZABLE, or in a
    /// subquery of SET or DO.
    pub locks_rows: bool,
    /// The lock on tables that the statement only reads and that no locking clause names.
    pub implicit_lock: Option<logical::LockClause>,
    /// The plan is DML that names all its rows by key, so that it may run optimistically: `INSERT … VALUES`
    /// that reads no table, or UPDATE or DELETE whose only read is a point get or a batch point get.
    pub addressed_by_key: bool,
    /// The plan reads or writes a file on the server, which needs the FILE privilege.
    pub accesses_files: bool,
    /// The plan calls a function that blocks its thread, so it must not run on a runtime worker.
    pub may_block: bool,
    /// The plan assigns user variables or `LAST_INSERT_ID()`, which must be restored before a retry.
    pub assigns_variables: bool,
    /// The plan acquires or releases user-level locks, which a rollback does not undo.
    pub takes_named_locks: bool,
    /// The plan may run stored functions or triggers, which can do almost anything.
    pub runs_programs: bool,
    /// The plan calls the built-in `DISTANCE`, which a new stored function of that name would replace.
    pub calls_distance: bool,
}

impl PlanProperties {
    /// Records a call of a function with this side effect.
    pub fn add(&mut self, side_effect: SideEffect) {
        match side_effect {
            SideEffect::None => {}
            SideEffect::Assigns => self.assigns_variables = true,
            SideEffect::Blocks => self.may_block = true,
            SideEffect::Locks => {
                self.may_block = true;
                self.takes_named_locks = true;
            }
        }
    }

    /// Returns whether running the plan an extra time could be observed.
    pub fn has_side_effects(self) -> bool {
        self != PlanProperties::default()
    }

    /// Returns whether the plan, or a program that it runs, may acquire or release user-level locks.
    pub fn may_change_named_locks(self) -> bool {
        self.takes_named_locks || self.runs_programs
    }
}

/// The past time at which a table is read.
#[derive(Debug)]
pub struct AsOf {
    /// The read timestamp.
    pub ts: u64,
    /// The date and time in the session's time zone.
    pub time: String,
    /// The version of the catalog at that time.
    pub schema_version: i64,
}

/// One reference to a table or view, and the privileges that the statement needs on it.
#[derive(Debug, Clone)]
pub struct TableUse {
    pub db: String,
    pub table: Arc<TableInfo>,
    /// Set if the table is read `AS OF TIMESTAMP`. `db` and `table` are then the name and the definition at
    /// that time.
    pub as_of: Option<Arc<AsOf>>,
    /// The view definer who needs the privileges, or `None` for the session's account.
    pub definer: Option<Definer>,
    /// For a reference inside a view: the index in `Plan::uses` of the view that the statement names.
    pub view: Option<usize>,
    /// Whether the statement modifies the table, or modifies a table through this view.
    pub writes: bool,
    /// Whether `FOR UPDATE` applies, which needs one of UPDATE, DELETE and LOCK TABLES.
    pub locks_exclusively: bool,
    /// Privileges that are each needed on the table or on at least one of its columns.
    pub privileges: Privileges,
    /// Privileges needed on each column, by offset.
    pub column_privileges: Vec<Privileges>,
    /// Privileges needed on columns that the statement does not name, as for `*`. If one is missing, the
    /// error names the table instead of the column.
    pub wildcard_privileges: Privileges,
}

/// The calls of a stored function from the statement or from one of its views.
#[derive(Debug, Clone)]
pub struct RoutineUse {
    pub db: String,
    pub routine: Arc<StoredProgram>,
    /// The slot by which the calls refer to the function, or `None` for an inlined call.
    pub slot: Option<usize>,
    /// The view definer who calls the function, or `None` for the session's account.
    pub definer: Option<Definer>,
    /// For a call inside a view: the index in `Plan::uses` of the view that the statement names.
    pub view: Option<usize>,
}

impl RoutineUse {
    /// Returns whether the function is declared DETERMINISTIC.
    pub fn is_deterministic(&self) -> bool {
        self.routine.routine().is_some_and(|info| info.deterministic)
    }
}

/// User and host of a view's definer, with whose privileges the view runs.
pub type Definer = Arc<(String, String)>;

/// The statement-specific part of a plan.
#[derive(Debug, Clone)]
pub enum PlanBody {
    Query(PhysicalPlan),
    Insert(InsertPlan),
    Update(UpdatePlan),
    Delete(DeletePlan),
    Explain(ExplainPlan),
}

/// `EXPLAIN [ANALYZE] [FORMAT = …]`.
#[derive(Debug, Clone)]
pub struct ExplainPlan {
    pub analyze: bool,
    pub format: Format,
    /// The SQL text of the explained statement.
    pub text: String,
    pub target: Box<Plan>,
    /// The work of planning `target`, in the steps of [`rutile_base::checkpoint`].
    pub planning_steps: u64,
    /// Empty unless the format is [`Format::Advice`].
    pub advice: advice::IndexAdvice,
    pub schema: SchemaRef,
}

/// A common table expression that is computed once, when it is first read.
#[derive(Debug, Clone)]
pub struct CtePlan {
    pub name: String,
    pub plan: Arc<PhysicalPlan>,
    /// Only the first reader gets the plan's error. Later readers get no rows.
    pub is_speculative: bool,
}

/// A subquery whose value is a parameter or the result of a call.
#[derive(Debug, Clone)]
pub struct SubqueryPlan {
    pub kind: SubqueryKind,
    pub plan: Arc<PhysicalPlan>,
    /// The parameter slot that receives the value, or by which calls refer to the subquery.
    pub slot: usize,
    pub timing: SubqueryTiming,
}

/// The time at which a [`SubqueryPlan`] runs.
#[derive(Debug, Clone, PartialEq)]
pub enum SubqueryTiming {
    /// Once, before the statement's body. An evaluation error is raised only when the value is read.
    Eager,
    /// Like `Eager`, in a branch that may not be taken. Warnings are also raised only when the value is read.
    Speculative,
    /// Whenever evaluation reaches a call of the subquery.
    OnDemand {
        /// For each outer value that a call passes: its column in the bound plan, and the parameter slot that
        /// replaces the column.
        bindings: Vec<(ColumnId, usize)>,
        /// Whether the subquery may also run for rows whose evaluation does not reach the call, and its plan is
        /// meant to be an index join of the outer values. A projection can then make all its calls at once.
        is_batched: bool,
    },
    /// Like `Eager`, and the value is the string of a full-text search, which then runs.
    Search(Arc<FullTextSearch>),
}

/// A `MATCH … AGAINST` without its search string.
#[derive(Debug, Clone)]
pub struct FullTextSearch {
    pub table: Arc<TableInfo>,
    /// The FULLTEXT index, or `None` if the rows can only be scored.
    pub index: Option<Arc<IndexInfo>>,
    pub collation: Collation,
    pub mode: SearchMode,
    /// The `LogicalScan::reference` of the table.
    pub reference: usize,
    /// The lock of the table's scan, which the optimizer fills in. A search must see the same versions as its
    /// scan.
    pub lock: Option<logical::LockClause>,
    /// The past time at which the table's scan reads, or `None` for the present.
    pub as_of: Option<Arc<AsOf>>,
}

/// Equal searches give the same result for the same string.
impl PartialEq for FullTextSearch {
    fn eq(&self, other: &FullTextSearch) -> bool {
        let identity = |search: &FullTextSearch| {
            (search.table.id, search.index.as_ref().map(|index| index.id), search.collation, search.mode)
        };
        let ts = |search: &FullTextSearch| search.as_of.as_ref().map(|as_of| as_of.ts);
        identity(self) == identity(other) && self.lock == other.lock && ts(self) == ts(other)
    }
}

/// The way a subquery's rows are reduced to a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SubqueryKind {
    /// The single value of at most one row (error 1242 for more), else NULL.
    Scalar,
    /// 1 if there is a row, otherwise 0.
    Exists,
}

/// The way an Apply combines the inner plan's rows with each outer row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ApplyKind {
    /// The inner rows yield one value, which is appended to the outer row.
    Value(SubqueryKind),
    /// Each inner row is appended to a copy of the outer row (`LATERAL`). If `optional`, an outer row without
    /// inner rows is padded with NULLs.
    Rows { optional: bool },
}

impl Plan {
    /// Returns the plans that read rows: that of the statement itself, and those of its CTEs and subqueries.
    pub fn readers(&self) -> impl Iterator<Item = &PhysicalPlan> {
        let own = match &self.body {
            PlanBody::Query(reader)
            | PlanBody::Update(UpdatePlan { reader, .. })
            | PlanBody::Delete(DeletePlan { reader, .. }) => Some(reader),
            PlanBody::Insert(InsertPlan { source: InsertSource::Query(query), .. }) => Some(&**query),
            PlanBody::Insert(_) | PlanBody::Explain(_) => None,
        };
        let ctes = self.ctes.iter().map(|cte| &*cte.plan);
        own.into_iter().chain(ctes).chain(self.subqueries.iter().map(|subquery| &*subquery.plan))
    }

    /// Returns whether the plan is valid for the values that the variables in its LIMIT clauses have in
    /// `params`.
    pub fn accepts_limits(&self, params: &[Datum]) -> bool {
        self.limit_variables.iter().all(|(index, range)| {
            params.get(*index).and_then(Datum::as_u64).is_some_and(|value| range.contains(&value))
        })
    }

    /// Returns whether these parameter values match the types that the plan was built for.
    pub fn accepts(&self, values: &[Datum]) -> bool {
        let matches_type = |(ty, value): (&FieldType, &Datum)| match value {
            Datum::Null => true,
            Datum::Int(_) => ty.family() == Family::Int && !ty.unsigned,
            Datum::UInt(_) => ty.family() == Family::Int && ty.unsigned,
            Datum::Double(_) => ty.family() == Family::Double,
            Datum::Decimal(value) => *ty == FieldType::decimal(value.precision(), value.scale()),
            Datum::String(_) => ty.is_string() && !ty.is_binary_string(),
            Datum::Bytes(_) => ty.is_binary_string(),
            Datum::Time(_) => ty.family() == Family::Time,
            Datum::Duration(_) => ty.family() == Family::Duration,
        };
        self.params.len() == values.len() && self.params.iter().zip(values).all(matches_type)
    }

    /// Returns whether the plan has a full table scan without a LIMIT.
    pub fn has_full_scan(&self) -> bool {
        match &self.body {
            PlanBody::Query(query) => query.has_full_scan(),
            PlanBody::Insert(insert) => {
                matches!(&insert.source, InsertSource::Query(query) if query.has_full_scan())
            }
            PlanBody::Update(update) => update.reader.has_full_scan(),
            PlanBody::Delete(delete) => delete.reader.has_full_scan(),
            PlanBody::Explain(_) => false,
        }
    }

    /// Returns the subqueries that the statement has in its text, without the strings of full-text searches
    /// and the constants that stored functions compute.
    pub fn written_subqueries(&self) -> impl Iterator<Item = &SubqueryPlan> {
        self.subqueries.iter().filter(|subquery| match (&subquery.timing, &subquery.plan.node) {
            (SubqueryTiming::Search(_), _) => false,
            (_, PhysicalNode::Values { rows }) => !rows.iter().flatten().any(Expr::runs_subquery),
            _ => true,
        })
    }

    /// Returns whether a table is read `AS OF TIMESTAMP`. The plan is then valid for one execution only.
    pub fn reads_past(&self) -> bool {
        self.uses.iter().any(|used| used.as_of.is_some())
    }

    /// Returns the references to tables and views, except those `AS OF TIMESTAMP`.
    pub fn present_uses(&self) -> impl Iterator<Item = &TableUse> + Clone {
        self.uses.iter().filter(|used| used.as_of.is_none())
    }

    /// Returns the tables of [`Plan::present_uses`], possibly with duplicates.
    pub fn tables(&self) -> impl Iterator<Item = &Arc<TableInfo>> + Clone {
        self.present_uses().map(|used| &used.table)
    }

    /// Returns the tables that the statement modifies.
    pub fn changed_tables(&self) -> impl Iterator<Item = &Arc<TableInfo>> {
        self.uses.iter().filter(|used| used.writes).map(|used| &used.table)
    }

    /// Returns the columns of the result set; empty for statements that return an OK packet.
    pub fn schema(&self) -> SchemaRef {
        match &self.body {
            PlanBody::Query(plan) => plan.schema.clone(),
            PlanBody::Explain(plan) => plan.schema.clone(),
            PlanBody::Insert(_) | PlanBody::Update(_) | PlanBody::Delete(_) => Schema::empty(),
        }
    }
}
