//! Integration tests of expressions and storage formats. Golden files are in `tests/golden`.

mod formats;
mod golden;
mod parser;
