//! What a statement answers.

use std::sync::Arc;

use futures::StreamExt;
use mysql_common::constants::StatusFlags;

use rutile_parser::stack::Apart;
use rutile_planner::context::{Rows, StatementContext};
use rutile_planner::plan::SchemaRef;

/// What a statement changed in the session that the client wants to know.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StateChange {
    /// A system variable has a new value.
    Variable {
        /// Its name.
        name: &'static str,
        /// Its value as SHOW VARIABLES prints it.
        value: String,
    },
    /// The current database.
    Schema(String),
    /// Something that a client would have to do again on another connection.
    Session,
    /// The statements that begin such a transaction.
    Characteristics(String),
    /// What the transaction has done, in letters.
    Transaction(String),
}

/// The numbers of an OK answer.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct OkInfo {
    /// Rows inserted, changed, deleted.
    pub affected_rows: u64,
    /// Of the AUTO_INCREMENT column.
    pub insert_id: u64,
    /// In transaction, autocommit …
    pub status: StatusFlags,
    /// How many warnings the statement raised.
    pub warnings: u16,
    /// `Records: 3  Duplicates: 0  Warnings: 0`
    pub info: String,
    /// What the statement changed in the session.
    pub state_changes: Vec<StateChange>,
}

/// What a statement answers.
pub enum QueryResult {
    /// It is done.
    Ok(OkInfo),
    /// Rows, still to be computed; then [`Session::finish_rows`].
    Rows(ResultSet),
}

impl QueryResult {
    /// The same, its rows computed on a stack of their own.
    pub(super) fn apart(self) -> QueryResult {
        match self {
            QueryResult::Rows(ResultSet { schema, rows: Rows::Stream(rows), context }) => {
                let rows = Rows::Stream(Apart::new(rows).boxed());
                QueryResult::Rows(ResultSet { schema, rows, context })
            }
            other => other,
        }
    }
}

/// A result set on its way to the client.
pub struct ResultSet {
    /// Its columns.
    pub schema: SchemaRef,
    /// Its rows.
    pub rows: Rows,
    /// The execution they come from.
    pub context: Arc<StatementContext>,
}
