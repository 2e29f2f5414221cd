//! The past times that a statement reads with `AS OF TIMESTAMP`.

use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use rutile_catalog::history::History;
use rutile_parser::ast::Expr;
use rutile_planner::context::HistorySource;
use rutile_planner::plan::AsOf;
use rutile_schema::model::{InfoSchema, TableInfo};

/// The opened time of an `AS OF TIMESTAMP` clause.
pub struct PastTime {
    /// The clause's expression. Equal expressions of one statement stand for the same time.
    pub expr: Expr,
    /// Keeps garbage collection from passing the time.
    pub history: History,
    pub as_of: Arc<AsOf>,
}

/// The past times and tables that one statement reads.
#[derive(Default)]
pub struct PastReads {
    pub times: Mutex<Vec<Arc<PastTime>>>,
    /// The expression for whose time the last planning has failed.
    pub missing: Mutex<Option<Box<Expr>>>,
    /// The tables whose past data the statement reads. They must not have been purged by the time it
    /// succeeds.
    pub tables: OnceLock<Vec<Arc<TableInfo>>>,
}

impl PastReads {
    /// Creates the state of a statement for which these times have been opened.
    pub fn new(times: Vec<Arc<PastTime>>) -> PastReads {
        PastReads { times: Mutex::new(times), ..PastReads::default() }
    }

    /// Returns whether the last planning needs a time that has not been opened.
    pub fn is_missing(&self) -> bool {
        self.missing.lock().is_some()
    }
}

impl HistorySource for PastReads {
    fn find(&self, time: &Expr) -> Option<(Arc<AsOf>, Arc<InfoSchema>)> {
        if let Some(found) = self.times.lock().iter().find(|opened| opened.expr == *time) {
            return Some((Arc::clone(&found.as_of), Arc::clone(&found.history.schema)));
        }
        *self.missing.lock() = Some(Box::new(time.clone()));
        None
    }
}
