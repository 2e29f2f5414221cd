//! Translates MariaDB's statements and values to MySQL's dialect, for dumps and for replication.
//!
//! [`translate`] is a pure function of a statement and its [`Context`]. It edits single tokens, so comments,
//! strings and everything that it does not know keep their bytes. Rutile's parser then has the last word: a
//! result that it rejects is [`Untranslatable`]. A [`Report`] summarizes the outcomes of many statements.
//!
//! The session that runs the results must first run [`SESSION_SETUP`]. The settings of a binlog event are
//! converted by [`sql_mode_names`] and [`collation_by_id`], and the values in its rows by [`PluginType`].
//!
//! [`strip_clauses`] makes the few edits that the statements in MySQL's own binlog need.
//! [`strip_file_clauses`] removes what concerns only the files of either server.

mod accounts;
mod alter;
mod collations;
mod columns;
mod dump;
mod expressions;
mod files;
mod head;
mod keys;
mod mysql;
mod programs;
mod report;
mod rewrite;
mod settings;
mod statement;
mod table;
#[cfg(test)]
mod tests;
mod types;

pub use self::collations::{collation, collation_by_id};
pub use self::dump::DumpTranslator;
pub use self::files::strip_file_clauses;
pub use self::head::Subject;
pub use self::mysql::{Ignored, strip_clauses};
pub use self::report::Report;
pub use self::rewrite::{Context, Note, Origin};
pub use self::settings::{SESSION_SETUP, sql_mode_names};
pub use self::statement::{Translation, Untranslatable, subject, translate};
pub use self::types::PluginType;
