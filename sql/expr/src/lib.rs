//! MySQL data types, collations, built-in functions and row formats, evaluated over Arrow arrays.
//!
//! - `types`: values and their types. `convert`: type conversion. `row`, `index_key`: storage encodings.
//! - `expr`: the typed expression tree. `expr::eval`: evaluation over a batch or a single row.
//! - `func`: built-in functions. `func::registry` resolves a name and arguments to a typed expression;
//!   `func::agg` does the same for aggregates.
//! - `store_plan`: coprocessor plans pushed down to the stores, and their wire format.
//! - `batch`: filter and projection over a batch. `operator`: runs DataFusion operators over a stream.
//! - `expr::dictionary`: dictionary-encoded columns, as held in the column cache.
//! - `fulltext`: tokenizers, the query parser and ranking for `MATCH … AGAINST`.
//! - `xml`: XML parsing and XPath.
//! - `physical`: adapts an expression to DataFusion's `PhysicalExpr`.
//!
//! Invariant: a value of a [`FieldType`] is always held in the Arrow type given by [`FieldType::arrow`], or
//! in a dictionary of that type.

pub mod array;
pub mod batch;
pub mod context;
pub mod convert;
pub mod error;
pub mod expr;
pub mod fulltext;
pub mod func;
pub mod index_key;
pub mod json_table;
mod memory_pool;
pub mod operator;
pub mod physical;
pub mod result_metadata;
pub mod row;
mod spill;
pub mod sql_mode;
pub mod stage;
pub mod store_plan;
#[cfg(test)]
mod tests;
pub mod types;
pub mod xml;

pub use self::expr::eval::{EvalInput, EvalValue};
pub use self::sql_mode::SqlMode;
pub use context::value_charge::ValueCharge;
pub use context::{ConnectionInfo, EvalContext, OnBadValue, UserVars, Warnings};
pub use error::{Error, Result};
pub use expr::{Call, Coercibility, Expr, ScalarFunction, SideEffect, Volatility};
pub use func::time::timestamp;
pub use func::{agg, registry, vector, window};
pub use stage::{ExecutionStage, IoTarget, StageGuard, TableIo};
pub use types::{
    Charset, Collation, Datum, Decimal, Duration, FieldType, MysqlType, SystemZone, Time, TimeZone,
};
