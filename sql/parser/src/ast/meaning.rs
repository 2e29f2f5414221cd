//! What the names in a query mean. Whoever resolves them notes it by the place of each in its tree, which stays where it is
//! meanwhile; [`super::print`] writes it down.

use std::collections::{BTreeSet, HashMap};
use std::rc::Rc;

use super::{ColumnName, Function, Ident, Join, ObjectName, Query, SelectItem, TableFactor};

/// What a column's name stands for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Meaning {
    Column(ColumnName),
    /// What the select list shows under this title.
    Title(Ident),
    /// The expression of the item with this number, from 0.
    Item(usize),
}

/// The names of one query.
#[derive(Debug, Default)]
pub struct Meanings {
    columns: HashMap<usize, Meaning>,
    tables: HashMap<usize, ObjectName>,
    /// The columns of each `*`.
    lists: HashMap<usize, Vec<ColumnName>>,
    /// The columns that USING and NATURAL compare.
    pairs: HashMap<usize, Vec<(ColumnName, ColumnName)>>,
    /// Fractional digits of what a call gives.
    digits: HashMap<usize, u8>,
    /// Queries that were resolved as a copy.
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

    /// The tables named, with their databases, each once.
    pub fn all_tables(&self) -> Vec<(String, String)> {
        let named =
            self.tables.values().map(|name| (name.schema.clone().unwrap_or_default(), name.name.clone()));
        let tables: BTreeSet<(String, String)> = named.collect();
        tables.into_iter().collect()
    }

    pub fn list(&self, item: &SelectItem) -> &[ColumnName] {
        self.lists.get(&place(item)).map_or(&[], Vec::as_slice)
    }

    pub fn pairs(&self, join: &Join) -> &[(ColumnName, ColumnName)] {
        self.pairs.get(&place(join)).map_or(&[], Vec::as_slice)
    }

    /// The query whose names are known: itself, or its copy.
    pub fn resolved<'a>(&'a self, query: &'a Query) -> &'a Query {
        self.copies.get(&place(query)).map_or(query, |copy| copy)
    }
}
