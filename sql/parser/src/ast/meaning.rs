//! Name resolution results for a query.
//!
//! The binder records each result under the address of its AST node, so the tree must not move while they are
//! in use. The `print` module uses them to print the query with fully qualified names.

use std::collections::{BTreeSet, HashMap};
use std::rc::Rc;

use super::{ColumnName, Function, Ident, Join, ObjectName, Query, SelectItem, TableFactor};

/// The target of a column reference.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Meaning {
    Column(ColumnName),
    /// The select list item with this title.
    Title(Ident),
    /// The expression of the select list item with this zero-based index.
    Item(usize),
}

/// The resolved names of one query, keyed by AST node address.
#[derive(Debug, Default)]
pub struct Meanings {
    columns: HashMap<usize, Meaning>,
    tables: HashMap<usize, ObjectName>,
    /// The columns of each `*`.
    lists: HashMap<usize, Vec<ColumnName>>,
    /// The columns that USING and NATURAL compare.
    pairs: HashMap<usize, Vec<(ColumnName, ColumnName)>>,
    /// Fractional seconds precision of each function call's result.
    digits: HashMap<usize, u8>,
    /// Queries whose names were resolved on a copy of their tree.
    copies: HashMap<usize, Rc<Query>>,
}

fn place<T>(node: &T) -> usize {
    std::ptr::from_ref(node).addr()
}

impl Meanings {
    pub fn note_column(&mut self, name: &ColumnName, meaning: Meaning) {
        self.columns.insert(place(name), meaning);
    }

    pub fn note_table(&mut self, factor: &TableFactor, name: ObjectName) {
        self.tables.insert(place(factor), name);
    }

    pub fn note_list(&mut self, item: &SelectItem, columns: Vec<ColumnName>) {
        self.lists.insert(place(item), columns);
    }

    pub fn note_pairs(&mut self, join: &Join, pairs: Vec<(ColumnName, ColumnName)>) {
        self.pairs.insert(place(join), pairs);
    }

    pub fn note_digits(&mut self, function: &Function, digits: u8) {
        self.digits.insert(place(function), digits);
    }

    pub fn digits(&self, function: &Function) -> Option<u8> {
        self.digits.get(&place(function)).copied()
    }

    pub fn note_copy(&mut self, query: &Query, copy: Rc<Query>) {
        self.copies.insert(place(query), copy);
    }

    pub fn column(&self, name: &ColumnName) -> Option<&Meaning> {
        self.columns.get(&place(name))
    }

    pub fn table(&self, factor: &TableFactor) -> Option<&ObjectName> {
        self.tables.get(&place(factor))
    }

    /// Returns the distinct referenced tables as (database, table) pairs.
    pub fn all_tables(&self) -> Vec<(String, String)> {
        let named =
            self.tables.values().map(|name| (name.schema.clone().unwrap_or_default(), name.name.clone()));
        let tables: BTreeSet<(String, String)> = named.collect();
        tables.into_iter().collect()
    }

    /// Returns the columns that a wildcard expands to.
    pub fn list(&self, item: &SelectItem) -> &[ColumnName] {
        self.lists.get(&place(item)).map_or(&[], Vec::as_slice)
    }

    /// Returns the column pairs that a USING or NATURAL join compares.
    pub fn pairs(&self, join: &Join) -> &[(ColumnName, ColumnName)] {
        self.pairs.get(&place(join)).map_or(&[], Vec::as_slice)
    }

    /// Returns the tree on which the names of `query` were resolved: `query` itself or its copy.
    pub fn resolved<'a>(&'a self, query: &'a Query) -> &'a Query {
        self.copies.get(&place(query)).map_or(query, |copy| copy)
    }
}
