//! Name resolution results for a query.
//!
//! The binder records each result under the address of its AST node, so the tree must not move while they are
//! in use. The `print` module uses them to print the query with fully qualified names.

use std::collections::{BTreeSet, HashMap};
use std::rc::Rc;

use rutile_types::Collation;

use super::{ColumnName, DataType, Function, Ident, Join, ObjectName, Query, SelectItem, TableFactor};
use crate::name_case::NameCase;

/// The target of a column reference.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ResolvedColumn {
    Column(ColumnName),
    /// The select list item with this title.
    Title(Ident),
    /// The expression of the select list item with this zero-based index.
    Item(usize),
}

/// The resolved names of one query, keyed by AST node address.
#[derive(Debug, Default)]
pub struct ResolvedNames {
    name_case: NameCase,
    columns: HashMap<usize, ResolvedColumn>,
    tables: HashMap<usize, ObjectName>,
    /// The columns of each `*`.
    wildcards: HashMap<usize, Vec<ColumnName>>,
    /// The columns that USING and NATURAL compare.
    join_columns: HashMap<usize, Vec<(ColumnName, ColumnName)>>,
    /// Fractional seconds precision of each function call's result.
    fsps: HashMap<usize, u8>,
    /// The collation of each JSON_TABLE column.
    collations: HashMap<usize, Collation>,
    /// Queries whose names were resolved on a copy of their tree.
    copies: HashMap<usize, Rc<Query>>,
    /// The copies to which nothing refers, so that their names are not resolved.
    unused: BTreeSet<usize>,
}

fn node_address<T>(node: &T) -> usize {
    std::ptr::from_ref(node).addr()
}

impl ResolvedNames {
    /// Creates an empty set of results, for names that are resolved under these rules.
    pub fn new(name_case: NameCase) -> ResolvedNames {
        ResolvedNames { name_case, ..ResolvedNames::default() }
    }

    /// Returns the rules under which the names were resolved.
    pub fn name_case(&self) -> NameCase {
        self.name_case
    }

    /// Records the target of a column reference.
    pub fn record_column(&mut self, name: &ColumnName, resolved: ResolvedColumn) {
        self.columns.insert(node_address(name), resolved);
    }

    /// Records the qualified name of a table reference.
    pub fn record_table(&mut self, factor: &TableFactor, name: ObjectName) {
        self.tables.insert(node_address(factor), name);
    }

    /// Records the columns that a wildcard expands to.
    pub fn record_wildcard(&mut self, item: &SelectItem, columns: Vec<ColumnName>) {
        self.wildcards.insert(node_address(item), columns);
    }

    /// Records the column pairs that a USING or NATURAL join compares.
    pub fn record_join_columns(&mut self, join: &Join, pairs: Vec<(ColumnName, ColumnName)>) {
        self.join_columns.insert(node_address(join), pairs);
    }

    /// Records the fractional seconds precision of a function call's result.
    pub fn record_fsp(&mut self, function: &Function, fsp: u8) {
        self.fsps.insert(node_address(function), fsp);
    }

    /// Returns the fractional seconds precision of a function call's result.
    pub fn fsp(&self, function: &Function) -> Option<u8> {
        self.fsps.get(&node_address(function)).copied()
    }

    /// Records the collation of a column of type `ty`.
    pub fn record_collation(&mut self, ty: &DataType, collation: Collation) {
        self.collations.insert(node_address(ty), collation);
    }

    /// Returns the collation of a column of type `ty`.
    pub fn collation(&self, ty: &DataType) -> Option<Collation> {
        self.collations.get(&node_address(ty)).copied()
    }

    /// Records that the names of a common table expression's `query` are resolved on `copy`, once it is used.
    pub fn record_copy(&mut self, query: &Query, copy: Rc<Query>) {
        self.unused.insert(node_address(&*copy));
        self.copies.insert(node_address(query), copy);
    }

    /// Records a reference to the common table expression whose query has this `copy`.
    pub fn record_use(&mut self, copy: &Query) {
        self.unused.remove(&node_address(copy));
    }

    /// Returns whether nothing refers to the common table expression with this query.
    pub fn is_unused(&self, query: &Query) -> bool {
        self.unused.contains(&node_address(self.resolved(query)))
    }

    /// Returns the target of a column reference.
    pub fn column(&self, name: &ColumnName) -> Option<&ResolvedColumn> {
        self.columns.get(&node_address(name))
    }

    /// Returns the qualified name of a table reference.
    pub fn table(&self, factor: &TableFactor) -> Option<&ObjectName> {
        self.tables.get(&node_address(factor))
    }

    /// Returns the distinct referenced tables as (database, table) pairs.
    pub fn all_tables(&self) -> Vec<(String, String)> {
        let named =
            self.tables.values().map(|name| (name.schema.clone().unwrap_or_default(), name.name.clone()));
        let tables: BTreeSet<(String, String)> = named.collect();
        tables.into_iter().collect()
    }

    /// Returns the columns that a wildcard expands to.
    pub fn wildcard(&self, item: &SelectItem) -> &[ColumnName] {
        self.wildcards.get(&node_address(item)).map_or(&[], Vec::as_slice)
    }

    /// Returns the column pairs that a USING or NATURAL join compares.
    pub fn join_columns(&self, join: &Join) -> &[(ColumnName, ColumnName)] {
        self.join_columns.get(&node_address(join)).map_or(&[], Vec::as_slice)
    }

    /// Returns the tree on which the names of `query` were resolved: `query` itself or its copy.
    pub fn resolved<'a>(&'a self, query: &'a Query) -> &'a Query {
        self.copies.get(&node_address(query)).map_or(query, |copy| copy)
    }
}
