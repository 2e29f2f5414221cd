//! What the catalog knows of a view besides its name and columns.

use rutile_expr::types::Collation;
use serde::{Deserialize, Serialize};

pub use rutile_parser::ast::{CheckOption, ViewAlgorithm};

/// A view's query, and how it is to be used.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ViewInfo {
    /// In MySQL's canonical form: every `*` written out, every table with its database, every column with its table.
    pub query: String,
    /// The tables and views in it, with their databases, in the order of their names.
    pub tables: Vec<(String, String)>,
    /// Names were written behind the view's: the query has others for its columns.
    pub names_columns: bool,
    pub algorithm: ViewAlgorithm,
    /// User and host of the account it was made by or for.
    pub definer: (String, String),
    /// `SQL SECURITY INVOKER`: whoever reads the view needs the privileges for what is behind it.
    pub by_invoker: bool,
    /// `WITH … CHECK OPTION`
    pub check: Option<CheckOption>,
    /// Rows can be changed through it.
    pub updatable: bool,
    /// `character_set_client` of the session that made it.
    pub client_charset: String,
    /// `collation_connection` of the session that made it: the collation of its literals.
    pub collation: Collation,
}
