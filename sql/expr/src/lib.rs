//! Typed expressions and MySQL's scalar functions, evaluated over a single row or over Arrow arrays.
//!
//! - `expr`: the typed expression tree. `expr::eval`: evaluation over a batch or a single row.
//! - `expr::dictionary`: dictionary-encoded columns, as held in the column cache.
//! - `context`: the session and statement state that expressions can read.
//! - `func`: built-in functions. `func::registry` resolves a name and arguments to a typed expression.
//! - `convert`: casts and column assignment. `result_metadata`: the column definitions that clients see.
//! - `batch`: filter and projection over a batch.
//! - `fulltext`: tokenizers, the query parser and ranking for `MATCH … AGAINST`.
//! - `json_table`: the rows of JSON_TABLE. `xml`: XML parsing and XPath.
//!
//! Values and types are in `rutile-types`. Aggregate and window functions are in `rutile-operators`.

pub mod batch;
pub mod context;
pub mod convert;
pub mod expr;
pub mod fulltext;
pub mod func;
pub mod json_table;
pub mod result_metadata;
#[cfg(test)]
mod tests;
pub mod xml;

pub use self::expr::eval::{EvalInput, EvalValue};
pub use context::value_charge::ValueCharge;
pub use context::{ConnectionInfo, EvalContext, EvalSession, OnBadValue, UserVars, Warnings};
pub use expr::{Call, Coercibility, Expr, ScalarFunction, SideEffect, Volatility};
pub use func::time::timestamp;
pub use func::{registry, vector};
