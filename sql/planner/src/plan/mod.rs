//! Plans as data: what the binder and the optimizer produce, the executor runs and EXPLAIN prints. No logic that reads or writes.

pub mod dml;
pub mod explain;
pub mod explain_format;
pub mod exprs;
pub mod logical;
pub mod physical;
mod query_block;
pub mod range;
pub mod schema;
mod steps;

pub use dml::{
    Assignment, DeletePlan, DmlTarget, InsertPlan, InsertSource, InsertTarget, InsertValue, UpdatePlan,
};
pub use explain_format::Format;
pub use logical::LogicalPlan;
pub use physical::{PhysicalNode, PhysicalPlan};
pub use schema::{ColumnId, OutputColumn, Schema, SchemaRef};

use std::sync::Arc;

use rutile_expr::types::field_type::Family;
use rutile_expr::types::{Datum, FieldType};

use rutile_catalog::model::TableInfo;
use rutile_catalog::privilege::Privileges;

/// A bound and optimized statement: immutable, shared between the executions of a prepared statement.
#[derive(Debug, Clone)]
pub struct Plan {
    pub body: PlanBody,
    pub ctes: Vec<CtePlan>,
    /// The LIMIT of a query with SQL_CALC_FOUND_ROWS: applied to the result, of which all rows are counted.
    pub counted_limit: Option<logical::LimitClause>,
    /// Run in this order before the body; each stores its value in a parameter slot the body's expressions read.
    pub subqueries: Vec<SubqueryPlan>,
    /// The types the parameters (`?`) had when it was made; the slots of `subqueries` follow them.
    pub params: Vec<FieldType>,
    /// False when the plan embeds something of this very execution (a folded `NOW()`, a user variable): it must not be cached.
    pub cacheable: bool,
    /// It obeys the hints of a binding.
    pub bound: bool,
    /// What it does with which tables, as it is written: the plan may do without some of them.
    pub uses: Vec<TableUse>,
    /// A query that locks rows after it has read them.
    pub locks: bool,
}

/// One thing a statement does with a table: what privileges are asked for, and which schema changes concern it.
#[derive(Debug, Clone)]
pub struct TableUse {
    pub action: TableAction,
    pub db: String,
    pub table: Arc<TableInfo>,
    /// Offsets of the columns it is done with, ascending; none for `COUNT(*)` and DELETE.
    pub columns: Vec<usize>,
    /// Who answers for it, if not the session's account.
    pub definer: Option<Definer>,
}

/// User and host of the account a view was made by: what the view does is done in its name.
pub type Definer = Arc<(String, String)>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TableAction {
    Select,
    Insert,
    Update,
    Delete,
}

impl TableAction {
    /// The privilege it needs.
    pub fn privilege(self) -> Privileges {
        match self {
            TableAction::Select => Privileges::SELECT,
            TableAction::Insert => Privileges::INSERT,
            TableAction::Update => Privileges::UPDATE,
            TableAction::Delete => Privileges::DELETE,
        }
    }
}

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
    /// The statement as it was written.
    pub text: String,
    pub target: Box<Plan>,
    pub schema: SchemaRef,
}

/// A common table expression that is computed once, when it is first read.
#[derive(Debug, Clone)]
pub struct CtePlan {
    pub name: String,
    pub plan: Arc<PhysicalPlan>,
}

/// An uncorrelated subquery, run once at the start of the statement.
#[derive(Debug, Clone)]
pub struct SubqueryPlan {
    pub kind: SubqueryKind,
    pub plan: PhysicalPlan,
    /// The parameter slot which receives the value.
    pub slot: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SubqueryKind {
    /// The single value of at most one row (error 1242 for more), else NULL.
    Scalar,
    /// 1 when there is a row, else 0.
    Exists,
}

/// What becomes of the rows of a plan that runs once per row of another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ApplyKind {
    /// They give one value, behind the outer row.
    Value(SubqueryKind),
    /// Each comes behind a copy of the outer row (`LATERAL`); `optional`: where there is none, NULLs do.
    Rows { optional: bool },
}

impl Plan {
    /// Whether the plan serves these parameter values: they are of the kinds it was made for.
    pub fn accepts(&self, values: &[Datum]) -> bool {
        let fits = |(ty, value): (&FieldType, &Datum)| match value {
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
        self.params.len() == values.len() && self.params.iter().zip(values).all(fits)
    }

    /// Whether some table is read from end to end, without a key and without a LIMIT.
    pub fn reads_whole_table(&self) -> bool {
        match &self.body {
            PlanBody::Query(query) => query.reads_whole_table(),
            PlanBody::Insert(insert) => {
                matches!(&insert.source, InsertSource::Query(query) if query.reads_whole_table())
            }
            PlanBody::Update(update) => update.reader.reads_whole_table(),
            PlanBody::Delete(delete) => delete.reader.reads_whole_table(),
            PlanBody::Explain(_) => false,
        }
    }

    /// The tables it names, some maybe more than once.
    pub fn tables(&self) -> impl Iterator<Item = &Arc<TableInfo>> + Clone {
        self.uses.iter().map(|used| &used.table)
    }

    /// The tables whose rows it changes.
    pub fn changed_tables(&self) -> impl Iterator<Item = &Arc<TableInfo>> {
        self.uses.iter().filter(|used| used.action != TableAction::Select).map(|used| &used.table)
    }

    /// The result set's columns; empty for statements that answer OK.
    pub fn schema(&self) -> SchemaRef {
        match &self.body {
            PlanBody::Query(plan) => plan.schema.clone(),
            PlanBody::Explain(plan) => plan.schema.clone(),
            PlanBody::Insert(_) | PlanBody::Update(_) | PlanBody::Delete(_) => Schema::empty(),
        }
    }
}
