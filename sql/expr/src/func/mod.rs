//! The built-in functions, one module per family.

pub mod arith;
pub mod bits;
pub mod cast;
pub mod coercion;
pub mod compare;
pub mod control;
pub mod crypto;
pub mod fulltext;
pub mod inlined;
pub mod json;
pub mod logic;
pub mod math;
pub mod regexp;
pub mod registry;
pub mod single_use;
pub mod spatial;
pub mod string;
pub mod subquery;
pub mod system;
pub mod time;
pub mod vector;
mod xml;
