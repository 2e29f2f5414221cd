//! Views.

use serde::{Deserialize, Serialize};

use super::{Account, Ident, ObjectName, Query};

/// `CREATE [OR REPLACE] VIEW` and `ALTER VIEW`.
#[derive(Debug, Clone, PartialEq)]
pub struct CreateView {
    pub action: ViewAction,
    pub options: ViewOptions,
    pub name: ObjectName,
    /// Empty: the names of the query's columns.
    pub columns: Vec<Ident>,
    pub query: Query,
    pub check: Option<CheckOption>,
}

/// What becomes of a view that is there already.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ViewAction {
    Create,
    CreateIfNotExists,
    CreateOrReplace,
    Alter,
}

/// What stands before the word VIEW.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ViewOptions {
    pub algorithm: Option<ViewAlgorithm>,
    pub definer: Option<Account>,
    /// `SQL SECURITY INVOKER`
    pub by_invoker: Option<bool>,
}

/// How a view is computed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ViewAlgorithm {
    /// As its query allows.
    Undefined,
    /// As a part of the statement that reads it.
    Merge,
    /// On its own, before it is read.
    TempTable,
}

impl ViewAlgorithm {
    /// Its name in upper case.
    pub fn name(self) -> &'static str {
        match self {
            ViewAlgorithm::Undefined => "UNDEFINED",
            ViewAlgorithm::Merge => "MERGE",
            ViewAlgorithm::TempTable => "TEMPTABLE",
        }
    }
}

/// Which conditions rows must meet that are written through a view.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CheckOption {
    /// The view's own, and those of the views below it that say so themselves.
    Local,
    /// Those of all views below it, too.
    Cascaded,
}

impl CheckOption {
    /// Its name in upper case.
    pub fn name(self) -> &'static str {
        match self {
            CheckOption::Local => "LOCAL",
            CheckOption::Cascaded => "CASCADED",
        }
    }
}
