//! AST of view definitions.

use serde::{Deserialize, Serialize};

use super::{AccountRef, Ident, ObjectName, Query};

/// `CREATE [OR REPLACE] VIEW` and `ALTER VIEW`.
#[derive(Debug, Clone, PartialEq)]
pub struct CreateView {
    pub action: ViewAction,
    pub options: ViewOptions,
    pub name: ObjectName,
    /// The view's column names; if empty, the query's column names are used.
    pub columns: Vec<Ident>,
    pub query: Query,
    pub check: Option<CheckOption>,
}

/// The statement form, which determines how an existing view is handled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ViewAction {
    Create,
    CreateIfNotExists,
    CreateOrReplace,
    Alter,
}

/// The options that precede the VIEW keyword.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ViewOptions {
    pub algorithm: Option<ViewAlgorithm>,
    pub definer: Option<AccountRef>,
    /// `SQL SECURITY INVOKER`
    pub by_invoker: Option<bool>,
}

/// The `ALGORITHM` of a view.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ViewAlgorithm {
    /// The view is merged if its query allows that, and materialized otherwise.
    Undefined,
    /// The view is merged into the statement that references it.
    Merge,
    /// The view is materialized before it is read.
    TempTable,
}

impl ViewAlgorithm {
    /// Returns the algorithm's name in upper case.
    pub fn name(self) -> &'static str {
        match self {
            ViewAlgorithm::Undefined => "UNDEFINED",
            ViewAlgorithm::Merge => "MERGE",
            ViewAlgorithm::TempTable => "TEMPTABLE",
        }
    }
}

/// `WITH CHECK OPTION`: the conditions that rows written through a view must satisfy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CheckOption {
    /// The view's own condition, and those of underlying views that have their own check option.
    Local,
    /// The conditions of the view and of all underlying views.
    Cascaded,
}

impl CheckOption {
    /// Returns the option's name in upper case.
    pub fn name(self) -> &'static str {
        match self {
            CheckOption::Local => "LOCAL",
            CheckOption::Cascaded => "CASCADED",
        }
    }
}
