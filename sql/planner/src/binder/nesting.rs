//! The binder's position among nested query blocks, and the limits on nesting.

use rutile_parser::ast;

use super::query::locking::LockableTable;

/// Maximum nesting depth of queries.
const QUERY_DEPTH_MAX: usize = 64;
/// Maximum nesting depth of expressions and set operations. The parser limits each statement and each view,
/// but not their sum.
const NESTING_MAX: usize = 3000;

/// The parts of a query block's result that the enclosing expression or set operation does not look at.
#[derive(Default)]
pub(super) struct IgnoredParts {
    /// The order of the rows. The keys of ORDER BY then only need valid names.
    pub order: bool,
    /// The select list, as in an EXISTS without HAVING. Its columns then need not be grouped.
    pub columns: bool,
}

/// The binder's nesting depth, and the state that passes between an outer and an inner query block.
#[derive(Default)]
pub(super) struct Nesting {
    /// Number of enclosing queries.
    query_depth: usize,
    /// Number of enclosing expressions and set operations, including those outside the view being bound.
    levels: usize,
    /// The parts of the next query block that are ignored.
    ignored: IgnoredParts,
    /// The tables of the FROM clause being bound that a locking clause can name.
    lockable: Vec<LockableTable>,
    /// The `lockable` tables of the query block that was completed last.
    last_block_tables: Vec<LockableTable>,
}

impl Nesting {
    /// Returns the number of enclosing queries: 1 in the outermost SELECT, and 0 in the clauses of an UPDATE.
    pub fn query_depth(&self) -> usize {
        self.query_depth
    }

    /// Returns whether another query may be nested in the current query.
    pub fn allows_query(&self) -> bool {
        self.query_depth < QUERY_DEPTH_MAX
    }

    pub fn enter_query(&mut self) {
        self.query_depth += 1;
    }

    pub fn leave_query(&mut self) {
        self.query_depth -= 1;
    }

    /// Enters an expression or a set operation. Returns false, and changes nothing, at the nesting limit.
    pub fn try_enter_level(&mut self) -> bool {
        if self.levels >= NESTING_MAX {
            return false;
        }
        self.levels += 1;
        true
    }

    pub fn leave_level(&mut self) {
        self.levels -= 1;
    }

    /// Notes that the order of the rows of `query`, which is bound next, matters only under its own LIMIT.
    pub fn ignore_order_of(&mut self, query: &ast::Query) {
        self.ignored.order = query.limit.is_none() && matches!(query.body, ast::SetExpr::Select(_));
    }

    /// Notes that the select list of `query`, which is bound next, matters only to its own HAVING clause.
    pub fn ignore_columns_of(&mut self, query: &ast::Query) {
        self.ignored.columns = matches!(&query.body, ast::SetExpr::Select(select) if select.having.is_none());
    }

    /// Returns what is ignored of the query block that starts now. Its own subqueries do not inherit this.
    pub fn take_ignored_parts(&mut self) -> IgnoredParts {
        std::mem::take(&mut self.ignored)
    }

    /// Adds a table to the FROM clause being bound.
    pub fn add_lockable(&mut self, table: LockableTable) {
        self.lockable.push(table);
    }

    /// Replaces the tables of the FROM clause being bound, and returns the previous tables.
    pub fn replace_lockable(&mut self, tables: Vec<LockableTable>) -> Vec<LockableTable> {
        std::mem::replace(&mut self.lockable, tables)
    }

    /// Keeps the tables of a completed query block, in case that block is the query of a merged view.
    pub fn set_last_block_tables(&mut self, tables: Vec<LockableTable>) {
        self.last_block_tables = tables;
    }

    pub fn take_last_block_tables(&mut self) -> Vec<LockableTable> {
        std::mem::take(&mut self.last_block_tables)
    }
}
