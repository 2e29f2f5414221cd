//! Partitioning metadata.
//!
//! Each partition, or each subpartition if there are any, has its own key range under an ID from the table ID
//! sequence. For key encoding it acts as a *physical table* with the same definition and that ID
//! (`TableInfo::physical_tables`). Names, statistics and AUTO_INCREMENT belong to the logical table.

pub(crate) mod key_hash;
pub mod router;

use std::sync::{Arc, OnceLock};

use serde::{Deserialize, Serialize};

use self::router::Router;
use super::{InfoSchema, TableId, TableInfo};
use rutile_error::{Error, Result};
pub use rutile_parser::ast::PartitionMethod;

/// A table's partitions and partitioning function.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Partitioning {
    pub function: PartitionFunction,
    /// The subpartitioning function.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sub: Option<PartitionFunction>,
    pub partitions: Vec<PartitionInfo>,
    pub written: Written,
    /// The form in which the subpartitions were declared.
    #[serde(default)]
    pub sub_written: Written,
    /// The partition router, built on first use.
    #[serde(skip)]
    pub router: Derived<Arc<Router>>,
}

/// The form in which partitions were declared, which SHOW CREATE TABLE reproduces.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum Written {
    #[default]
    Each,
    /// Only the count was given; the names are p0, p1, …
    Number,
    /// Nothing was given, so there is one partition.
    Nothing,
}

/// A partitioning method and its input.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionFunction {
    pub method: PartitionMethod,
    pub by: PartitionBy,
}

/// The input of a partitioning function.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PartitionBy {
    /// SQL text of an integer expression.
    Expr(String),
    /// Column names. An empty list means the primary key columns.
    Columns(Vec<String>),
}

/// A partition or subpartition.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PartitionInfo {
    /// Physical table ID; 0 if the rows are stored in subpartitions.
    pub id: TableId,
    pub name: String,
    #[serde(default, skip_serializing_if = "PartitionValues::is_none")]
    pub values: PartitionValues,
    /// Options in the order of SHOW CREATE TABLE.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub options: Vec<(String, String)>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub subpartitions: Vec<PartitionInfo>,
    /// Cached physical table definition.
    #[serde(skip)]
    table: Derived<TableInfo>,
}

/// The VALUES clause of a partition.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum PartitionValues {
    #[default]
    None,
    /// `VALUES LESS THAN (…)`: a value for each column.
    LessThan(Vec<PartitionValue>),
    /// `VALUES IN (…)`
    In(Vec<Vec<PartitionValue>>),
}

/// One value in a partition's VALUES clause.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PartitionValue {
    Null,
    MaxValue,
    Number(String),
    Text(String),
    /// A binary string in hexadecimal.
    Bytes(String),
}

impl PartitionValues {
    fn is_none(&self) -> bool {
        *self == PartitionValues::None
    }
}

impl PartitionInfo {
    /// Creates a partition without an ID.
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
    /// Returns the physical partitions in order. A position in this order identifies a physical partition.
    pub fn physical(&self) -> impl Iterator<Item = &PartitionInfo> {
        self.partitions.iter().flat_map(|partition| match partition.subpartitions.as_slice() {
            [] => std::slice::from_ref(partition),
            parts => parts,
        })
    }

    /// Returns the number of subpartitions per partition, or 1 without subpartitioning.
    pub fn parts_each(&self) -> usize {
        self.partitions.first().map_or(1, |partition| partition.subpartitions.len().max(1))
    }

    /// Returns the physical partition at `position`.
    pub fn at(&self, place: usize) -> &PartitionInfo {
        let partition = &self.partitions[place / self.parts_each()];
        partition.subpartitions.get(place % self.parts_each()).unwrap_or(partition)
    }

    /// Returns the physical partition at `position`, mutably.
    pub fn at_mut(&mut self, place: usize) -> &mut PartitionInfo {
        let each = self.parts_each();
        let partition = &mut self.partitions[place / each];
        match partition.subpartitions.len() {
            0 => partition,
            _ => &mut partition.subpartitions[place % each],
        }
    }

    /// Returns the physical positions covered by the partition or subpartition with this name.
    pub fn places_of(&self, name: &str) -> Option<std::ops::Range<usize>> {
        let each = self.parts_each();
        let same = |info: &PartitionInfo| info.name.to_lowercase() == name.to_lowercase();
        if let Some(at) = self.partitions.iter().position(same) {
            return Some(at * each..(at + 1) * each);
        }
        let at = self.physical().position(same)?;
        Some(at..at + 1)
    }

    /// Assigns consecutive IDs, starting at `first`, to all physical partitions.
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
    /// Returns the number of IDs that the table needs: its own and one per physical partition.
    pub fn ids_taken(&self) -> i64 {
        1 + self.partitioning.as_ref().map_or(0, |partitioning| partitioning.physical().count() as i64)
    }

    /// Assigns new consecutive IDs, starting at `first`, to the table and its partitions.
    pub fn renumber(&mut self, first: TableId) {
        self.id = first;
        if let Some(partitioning) = &mut self.partitioning {
            partitioning.renumber(first.0 + 1);
        }
    }

    /// Assigns IDs to partitions that have none.
    pub fn number_new_partitions(&mut self, mut next_id: impl FnMut() -> i64) {
        let Some(partitioning) = &mut self.partitioning else { return };
        for place in 0..partitioning.physical().count() {
            let partition = partitioning.at_mut(place);
            if partition.id == TableId(0) {
                partition.id = TableId(next_id());
            }
        }
    }

    /// Clears the IDs of the given partitions.
    pub fn forget_partitions(&mut self, ids: &[TableId]) {
        let Some(partitioning) = &mut self.partitioning else { return };
        for place in 0..partitioning.physical().count() {
            let partition = partitioning.at_mut(place);
            if ids.contains(&partition.id) {
                partition.id = TableId(0);
            }
        }
    }

    /// Returns the physical IDs of this table that `other` does not have.
    pub fn ids_beside(&self, other: &TableInfo) -> Vec<TableId> {
        let others = other.physical_ids();
        self.physical_ids().into_iter().filter(|id| !others.contains(id)).collect()
    }

    /// Returns the IDs under which rows and index entries are stored.
    pub fn physical_ids(&self) -> Vec<TableId> {
        match &self.partitioning {
            Some(partitioning) => partitioning.physical().map(|partition| partition.id).collect(),
            None => vec![self.id],
        }
    }

    /// Resolves the names of a PARTITION clause to physical positions. Returns `None` if there are no names.
    ///
    /// # Errors
    ///
    /// Returns `PartitionsOfPlainTable` if the table is not partitioned, or `UnknownPartition`.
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

    /// Returns the physical tables: the table itself, or one per physical partition.
    pub fn physical_tables(&self) -> impl Iterator<Item = &TableInfo> {
        let whole = self.partitioning.is_none().then_some(self);
        let parts = self.partitioning.iter().flat_map(Partitioning::physical);
        whole.into_iter().chain(parts.map(|partition| self.physical(partition)))
    }

    /// Returns the physical table of a partition.
    pub fn physical<'t>(&'t self, partition: &'t PartitionInfo) -> &'t TableInfo {
        let table = || TableInfo { id: partition.id, partitioning: None, ..self.clone() };
        partition.table.get_or_init(table)
    }

    /// Returns the physical table with this ID: a partition or the table itself.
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
    /// Returns the physical table with this ID: a table or a partition.
    pub fn physical_table(&self, id: TableId) -> Option<&TableInfo> {
        match self.table_by_id(id) {
            Some((_, table)) => Some(table),
            None => self.all_tables().find_map(|(_, table)| table.physical_of(id)),
        }
    }
}

/// A lazily computed value derived from its owner. A clone starts empty, because the cloned owner may be
/// modified.
pub struct Derived<T>(OnceLock<Box<T>>);

impl<T> Derived<T> {
    /// Returns the value, computing it on first use.
    pub fn get_or_init(&self, compute: impl FnOnce() -> T) -> &T {
        self.0.get_or_init(|| Box::new(compute()))
    }

    /// Returns the value if it has been computed.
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
        f.write_str("LazyCache")
    }
}
