//! Generates the references of variables, errors and functions in `docs/reference/`.
//!
//! A test fails if its page is out of date. `UPDATE_GOLDENFILES=1` rewrites the pages.

mod errors;
mod functions;
mod variables;

use std::fmt::Display;
use std::path::{Path, PathBuf};

fn repository() -> PathBuf {
    Path::new(&std::env::var("CARGO_MANIFEST_DIR").expect("run by cargo")).join("..")
}

/// Formats names as code, separated by commas.
fn code_list(names: impl IntoIterator<Item = impl Display>) -> String {
    names.into_iter().map(|name| format!("`{name}`")).collect::<Vec<_>>().join(", ")
}

/// Panics unless the file `name` in `docs/reference/` contains exactly `page`.
fn check_page(name: &str, page: &str) {
    let mut mint = goldenfile::Mint::new(repository().join("docs/reference"));
    std::fs::write(mint.new_goldenpath(name).unwrap(), page).unwrap();
}
