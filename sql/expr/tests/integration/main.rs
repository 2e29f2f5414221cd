//! Integration tests of expressions, aggregates and storage formats. Golden files are in `tests/golden`.

mod aggregates;
mod formats;
mod golden;
mod parser;
