//! View metadata.

use rutile_error::Result;
use rutile_parser::ParseOptions;
use rutile_parser::ast::Statement;
use rutile_types::Collation;
use serde::{Deserialize, Serialize};

use rutile_parser::ast::{CheckOption, ViewAlgorithm};

/// The query and options of a view.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ViewInfo {
    /// The query in MySQL's canonical form: `*` is expanded, and tables and columns are fully qualified.
    pub query: String,
    /// The referenced tables and views as (database, name), sorted by name.
    pub tables: Vec<(String, String)>,
    /// Whether the view has an explicit column list, which overrides the query's column names.
    #[serde(rename = "names_columns")]
    pub has_column_list: bool,
    pub algorithm: ViewAlgorithm,
    /// User and host of the definer.
    pub definer: (String, String),
    /// `SQL SECURITY INVOKER`: the invoker needs privileges on the underlying tables.
    pub by_invoker: bool,
    /// `WITH … CHECK OPTION`
    pub check: Option<CheckOption>,
    /// Whether the view is updatable.
    pub updatable: bool,
    /// `character_set_client` of the creating session.
    pub client_charset: String,
    /// `collation_connection` of the creating session, which applies to the query's literals.
    pub collation: Collation,
}

impl ViewInfo {
    /// Parses the query.
    ///
    /// # Errors
    ///
    /// Fails if the stored text is not valid SQL.
    pub fn parse(&self) -> Result<Statement> {
        Ok(rutile_parser::parse_one(self.query.as_bytes(), ParseOptions::default())?.statement)
    }
}
