//! Full-text search, with the results and the relevance that InnoDB computes. This module does no I/O.
//!
//! - `analyzer` splits a text into the terms that a FULLTEXT index holds.
//! - `query` parses the argument of AGAINST.
//! - `search` matches and ranks documents, given as postings of the index or as the text of a row.
//!
//! Source: "Full-Text Search Functions" in the MySQL manual.

mod analyzer;
mod query;
mod search;
#[cfg(test)]
mod tests;
mod word_chars;

pub use analyzer::{Analyzer, DEFAULT_STOPWORDS, FullTextOptions, FullTextParser, Stopwords};
pub use query::{SearchMode, SearchSyntax};
pub use search::{Posting, Postings, Search, Term};

use rutile_types::Datum;

/// A search that has run, as the source of the relevance of rows.
pub trait Scorer: Send + Sync + std::fmt::Debug {
    /// Returns the relevance of a row with this text in its indexed columns.
    fn relevance_of_text(&self, columns: &[&str]) -> f32;

    /// Returns the relevance that the search has found for the row with this integer primary key, or 0.
    fn relevance_of_key(&self, key: &Datum) -> f32;
}
