//! MySQL's types, collations, functions and row formats, evaluated over Arrow arrays.
//!
//! - `types`: values and their conversions. `row`, `index_key`: how values are stored.
//! - `expr`: the typed tree; `eval`: its evaluation over a batch or over one row of datums.
//! - `func`: the built-in functions; `func::registry` turns a name and arguments into a typed tree, `func::agg` does so for aggregates.
//! - `store_plan`: what a store runs over its own rows, and how such plans travel.
//! - `batch`: conditions and computed columns over a batch; `operator`: DataFusion's operators over a stream.
//! - `coded`: columns of few different values, as stores keep them.
//! - `memory`: what statements may take, and what they have taken.
//! - `background`: threads that give way to what clients wait for.
//! - `xml`: texts as nodes, and XPath.
//! - `physical`: the tree as a DataFusion `PhysicalExpr`.
//!
//! Invariant: a value of a [`FieldType`] is always held in the Arrow type [`FieldType::arrow`] names, or in a dictionary of that type.

pub mod array;
pub mod background;
pub mod batch;
pub mod context;
pub mod convert;
pub mod error;
pub mod expr;
pub mod func;
pub mod index_key;
pub mod json_table;
pub mod machine;
pub mod memory;
pub mod operator;
pub mod physical;
pub mod result_metadata;
pub mod row;
pub mod sql_mode;
pub mod stage;
pub mod store_plan;
#[cfg(test)]
mod tests;
pub mod types;
pub mod xml;

pub use self::expr::eval::{Input, Value};
pub use self::sql_mode::SqlMode;
pub use context::{ConnectionInfo, EvalContext, OnBadValue, UserVars, Warnings};
pub use error::{Error, Result};
pub use expr::{Call, Coercibility, Expr, Function, Volatility};
pub use func::{agg, registry, window};
pub use memory::{Budget, Memory, Reservation};
pub use stage::{Stage, StageGuard};
pub use types::{Charset, Collation, Datum, Decimal, Duration, FieldType, MysqlType, Time, TimeZone};
