//! How the rows of a table are divided among partitions.
//!
//! Each partition, or subpartition where there are any, has keys of its own, under an id from the sequence of tables' ids. To whoever
//! makes keys it is a table of the same definition under that id ([`TableInfo::physical_tables`]); names, statistics and
//! AUTO_INCREMENT belong to the table as a whole.

pub(crate) mod key_hash;
pub mod router;

use std::sync::{Arc, OnceLock};

use serde::{Deserialize, Serialize};

use self::router::Router;
use super::{InfoSchema, TableId, TableInfo};
use rutile_error::{Error, Result};
pub use rutile_parser::ast::PartitionMethod;

/// The partitions of a table, and what decides which one a row belongs to.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Partitioning {
    pub function: PartitionFunction,
    /// How each partition is divided again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sub: Option<PartitionFunction>,
    pub partitions: Vec<PartitionInfo>,
    pub written: Written,
    /// The same of the subpartitions.
    #[serde(default)]
    pub sub_written: Written,
    /// Made when somebody first asks where rows belong.
    #[serde(skip)]
    pub router: Derived<Arc<Router>>,
}

/// What a definition says of its partitions, which SHOW CREATE TABLE repeats.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum Written {
    #[default]
    Each,
    /// Their number; the names are p0, p1, …
    Number,
    /// Nothing: there is one.
    Nothing,
}

/// What a row's partition is computed from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionFunction {
    pub method: PartitionMethod,
    pub by: PartitionBy,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PartitionBy {
    /// The text of an expression that gives integers.
    Expr(String),
    /// Names; none are those of the primary key.
    Columns(Vec<String>),
}

/// A partition or subpartition.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PartitionInfo {
    /// What its keys begin with; 0 if subpartitions have the rows.
    pub id: TableId,
    pub name: String,
    #[serde(default, skip_serializing_if = "PartitionValues::is_none")]
    pub values: PartitionValues,
    /// Options that SHOW CREATE TABLE repeats, in its order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub options: Vec<(String, String)>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub subpartitions: Vec<PartitionInfo>,
    /// The definition under which its keys are made.
    #[serde(skip)]
    table: Derived<TableInfo>,
}

/// Which values a partition is for.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum PartitionValues {
    #[default]
    None,
    /// `VALUES LESS THAN (…)`: a value for each column.
    LessThan(Vec<PartitionValue>),
    /// `VALUES IN (…)`
    In(Vec<Vec<PartitionValue>>),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PartitionValue {
    Null,
    MaxValue,
    Number(String),
    Text(String),
    /// Of a binary string, in hexadecimal.
    Bytes(String),
}

impl PartitionValues {
    fn is_none(&self) -> bool {
        *self == PartitionValues::None
    }
}

impl PartitionInfo {
    /// A partition that has no keys yet.
    pub fn new(name: String, values: PartitionValues) -> PartitionInfo {
        PartitionInfo {
            id: TableId(0),
            name,
            values,
            options: Vec::new(),
            subpartitions: Vec::new(),
            table: Derived::default(),
        }
    }
}

impl Partitioning {
    /// Those with keys of their own, partition by partition: a place in this order tells them apart.
    pub fn physical(&self) -> impl Iterator<Item = &PartitionInfo> {
        self.partitions.iter().flat_map(|partition| match partition.subpartitions.as_slice() {
            [] => std::slice::from_ref(partition),
            parts => parts,
        })
    }

    /// Subpartitions of each partition; 1 if they are not divided again.
    pub fn parts_each(&self) -> usize {
        self.partitions.first().map_or(1, |partition| partition.subpartitions.len().max(1))
    }

    /// The one at a place in that order.
    pub fn at(&self, place: usize) -> &PartitionInfo {
        let partition = &self.partitions[place / self.parts_each()];
        partition.subpartitions.get(place % self.parts_each()).unwrap_or(partition)
    }

    /// The same to be changed.
    pub fn at_mut(&mut self, place: usize) -> &mut PartitionInfo {
        let each = self.parts_each();
        let partition = &mut self.partitions[place / each];
        match partition.subpartitions.len() {
            0 => partition,
            _ => &mut partition.subpartitions[place % each],
        }
    }

    /// The places, among those with keys, of what has this name.
    pub fn places_of(&self, name: &str) -> Option<std::ops::Range<usize>> {
        let each = self.parts_each();
        let same = |info: &PartitionInfo| info.name.to_lowercase() == name.to_lowercase();
        if let Some(at) = self.partitions.iter().position(same) {
            return Some(at * each..(at + 1) * each);
        }
        let at = self.physical().position(same)?;
        Some(at..at + 1)
    }

    /// Gives every partition keys of its own, under the ids from this one on.
    pub fn renumber(&mut self, first: i64) {
        let physical = self.partitions.iter_mut().flat_map(|partition| match partition.subpartitions.len() {
            0 => std::slice::from_mut(partition),
            _ => partition.subpartitions.as_mut_slice(),
        });
        for (place, partition) in physical.enumerate() {
            partition.id = TableId(first + place as i64);
        }
    }
}

impl TableInfo {
    /// Ids that it takes: its own and its partitions'.
    pub fn ids_taken(&self) -> i64 {
        1 + self.partitioning.as_ref().map_or(0, |partitioning| partitioning.physical().count() as i64)
    }

    /// Becomes another table, with ids from this one on.
    pub fn renumber(&mut self, first: TableId) {
        self.id = first;
        if let Some(partitioning) = &mut self.partitioning {
            partitioning.renumber(first.0 + 1);
        }
    }

    /// Gives ids to partitions that have none.
    pub fn number_new_partitions(&mut self, mut next_id: impl FnMut() -> i64) {
        let Some(partitioning) = &mut self.partitioning else { return };
        for place in 0..partitioning.physical().count() {
            let partition = partitioning.at_mut(place);
            if partition.id == TableId(0) {
                partition.id = TableId(next_id());
            }
        }
    }

    /// Partitions with these ids are as if they had never had one.
    pub fn forget_partitions(&mut self, ids: &[TableId]) {
        let Some(partitioning) = &mut self.partitioning else { return };
        for place in 0..partitioning.physical().count() {
            let partition = partitioning.at_mut(place);
            if ids.contains(&partition.id) {
                partition.id = TableId(0);
            }
        }
    }

    /// The ids that its rows and entries are under, and another table's are not.
    pub fn ids_beside(&self, other: &TableInfo) -> Vec<TableId> {
        let others = other.physical_ids();
        self.physical_ids().into_iter().filter(|id| !others.contains(id)).collect()
    }

    /// The ids that rows and entries are under.
    pub fn physical_ids(&self) -> Vec<TableId> {
        match &self.partitioning {
            Some(partitioning) => partitioning.physical().map(|partition| partition.id).collect(),
            None => vec![self.id],
        }
    }

    /// The places of the partitions that a statement names; `None` if it names none.
    pub fn named_partitions(&self, names: &[String]) -> Result<Option<Arc<[usize]>>> {
        if names.is_empty() {
            return Ok(None);
        }
        let partitioning = self.partitioning.as_ref().ok_or(Error::PartitionsOfPlainTable)?;
        let mut places = Vec::new();
        for name in names {
            let unknown = || Error::UnknownPartition { partition: name.clone(), table: self.name.clone() };
            places.extend(partitioning.places_of(name).ok_or_else(unknown)?);
        }
        Ok(Some(places.into()))
    }

    /// What rows and entries are in: the table itself, or its partitions as tables.
    pub fn physical_tables(&self) -> impl Iterator<Item = &TableInfo> {
        let whole = self.partitioning.is_none().then_some(self);
        let parts = self.partitioning.iter().flat_map(Partitioning::physical);
        whole.into_iter().chain(parts.map(|partition| self.physical(partition)))
    }

    /// A partition as a table.
    pub fn physical<'t>(&'t self, partition: &'t PartitionInfo) -> &'t TableInfo {
        let table = || TableInfo { id: partition.id, partitioning: None, ..self.clone() };
        partition.table.get_or_init(table)
    }

    /// The partition whose keys have this id, or the table itself, as a table.
    pub fn physical_of(&self, id: TableId) -> Option<&TableInfo> {
        match &self.partitioning {
            Some(partitioning) => {
                let found = partitioning.physical().find(|partition| partition.id == id)?;
                Some(self.physical(found))
            }
            None => (self.id == id).then_some(self),
        }
    }
}

impl InfoSchema {
    /// The table, or the partition as a table, whose keys have this id.
    pub fn physical_table(&self, id: TableId) -> Option<&TableInfo> {
        match self.table_by_id(id) {
            Some((_, table)) => Some(table),
            None => self.all_tables().find_map(|(_, table)| table.physical_of(id)),
        }
    }
}

/// What is computed once from what it is kept in: a copy, which may be changed, begins without it.
pub struct Derived<T>(OnceLock<Box<T>>);

impl<T> Derived<T> {
    /// The value, computed now if it never was.
    pub fn get_or_init(&self, compute: impl FnOnce() -> T) -> &T {
        self.0.get_or_init(|| Box::new(compute()))
    }

    /// The value if it was computed.
    pub fn get(&self) -> Option<&T> {
        self.0.get().map(|value| &**value)
    }
}

impl<T> Default for Derived<T> {
    fn default() -> Self {
        Derived(OnceLock::new())
    }
}

impl<T> Clone for Derived<T> {
    fn clone(&self) -> Self {
        Derived::default()
    }
}

impl<T> PartialEq for Derived<T> {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl<T> std::fmt::Debug for Derived<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Derived")
    }
}
