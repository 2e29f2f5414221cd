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
use rutile_parser::ast::PartitionMethod;

/// A table's partitions and partitioning function.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Partitioning {
    pub function: PartitionFunctionInfo,
    /// The subpartitioning function.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sub: Option<PartitionFunctionInfo>,
    pub partitions: Vec<PartitionInfo>,
    #[serde(rename = "written")]
    pub declaration: PartitionDeclaration,
    /// The form in which the subpartitions were declared.
    #[serde(default)]
    #[serde(rename = "sub_written")]
    pub sub_declaration: PartitionDeclaration,
    /// The partition router, built on first use.
    #[serde(skip)]
    pub router: LazyCache<Arc<Router>>,
}

/// The form in which partitions were declared, which SHOW CREATE TABLE reproduces.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum PartitionDeclaration {
    #[default]
    #[serde(rename = "Each")]
    Explicit,
    /// Only the count was given; the names are p0, p1, …
    #[serde(rename = "Number")]
    Count,
    /// Nothing was given, so there is one partition.
    #[serde(rename = "Nothing")]
    Implicit,
}

/// A partitioning method and its input.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionFunctionInfo {
    pub method: PartitionMethod,
    pub by: PartitionInput,
}

/// The input of a partitioning function.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PartitionInput {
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
    table: LazyCache<TableInfo>,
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
            table: LazyCache::default(),
        }
    }

    /// Returns the value of an option that was declared for this partition or subpartition.
    pub fn option(&self, name: &str) -> Option<&str> {
        self.options.iter().find(|(other, _)| other == name).map(|(_, value)| value.as_str())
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
    pub fn subpartition_count(&self) -> usize {
        self.partitions.first().map_or(1, |partition| partition.subpartitions.len().max(1))
    }

    /// Returns the physical partition at `position`.
    pub fn at(&self, position: usize) -> &PartitionInfo {
        let partition = &self.partitions[position / self.subpartition_count()];
        partition.subpartitions.get(position % self.subpartition_count()).unwrap_or(partition)
    }

    /// Returns the physical partition at `position`, mutably.
    pub fn at_mut(&mut self, position: usize) -> &mut PartitionInfo {
        let subpartition_count = self.subpartition_count();
        let partition = &mut self.partitions[position / subpartition_count];
        match partition.subpartitions.len() {
            0 => partition,
            _ => &mut partition.subpartitions[position % subpartition_count],
        }
    }

    /// Returns the physical positions covered by the partition or subpartition with this name.
    pub fn positions_of(&self, name: &str) -> Option<std::ops::Range<usize>> {
        let subpartition_count = self.subpartition_count();
        let has_name = |info: &PartitionInfo| info.name.to_lowercase() == name.to_lowercase();
        if let Some(index) = self.partitions.iter().position(has_name) {
            return Some(index * subpartition_count..(index + 1) * subpartition_count);
        }
        let position = self.physical().position(has_name)?;
        Some(position..position + 1)
    }

    /// Assigns consecutive IDs, starting at `first`, to all physical partitions.
    pub fn renumber(&mut self, first: i64) {
        let physical = self.partitions.iter_mut().flat_map(|partition| match partition.subpartitions.len() {
            0 => std::slice::from_mut(partition),
            _ => partition.subpartitions.as_mut_slice(),
        });
        for (position, partition) in physical.enumerate() {
            partition.id = TableId(first + position as i64);
        }
    }
}

impl TableInfo {
    /// Returns the number of IDs that the table needs: its own and one per physical partition.
    pub fn id_count(&self) -> i64 {
        1 + self.partitioning.as_ref().map_or(0, |partitioning| partitioning.physical().count() as i64)
    }

    /// Assigns new consecutive IDs, starting at `first`, to the table and its partitions.
    pub fn renumber(&mut self, first: TableId) {
        self.id = first;
        self.original_id = None;
        self.is_unpublished = false;
        if let Some(partitioning) = &mut self.partitioning {
            partitioning.renumber(first.0 + 1);
        }
    }

    /// Assigns IDs to partitions that have none.
    pub fn assign_partition_ids(&mut self, mut next_id: impl FnMut() -> i64) {
        let Some(partitioning) = &mut self.partitioning else { return };
        for position in 0..partitioning.physical().count() {
            let partition = partitioning.at_mut(position);
            if partition.id == TableId(0) {
                partition.id = TableId(next_id());
            }
        }
    }

    /// Clears the IDs of the given partitions.
    pub fn clear_partition_ids(&mut self, ids: &[TableId]) {
        let Some(partitioning) = &mut self.partitioning else { return };
        for position in 0..partitioning.physical().count() {
            let partition = partitioning.at_mut(position);
            if ids.contains(&partition.id) {
                partition.id = TableId(0);
            }
        }
    }

    /// Returns the physical IDs of this table that `other` does not have.
    pub fn physical_ids_not_in(&self, other: &TableInfo) -> Vec<TableId> {
        let other_ids = other.physical_ids();
        self.physical_ids().into_iter().filter(|id| !other_ids.contains(id)).collect()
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
    /// Returns `PartitionClauseOnNonpartitioned` if the table is not partitioned, or `UnknownPartition`.
    pub fn named_partitions(&self, names: &[String]) -> Result<Option<Arc<[usize]>>> {
        if names.is_empty() {
            return Ok(None);
        }
        let partitioning = self.partitioning.as_ref().ok_or(Error::PartitionClauseOnNonpartitioned)?;
        let mut positions = Vec::new();
        for name in names {
            let unknown = || Error::UnknownPartition { partition: name.clone(), table: self.name.clone() };
            positions.extend(partitioning.positions_of(name).ok_or_else(unknown)?);
        }
        Ok(Some(positions.into()))
    }

    /// Returns the physical tables: the table itself, or one per physical partition.
    pub fn physical_tables(&self) -> impl Iterator<Item = &TableInfo> {
        let unpartitioned = self.partitioning.is_none().then_some(self);
        let parts = self.partitioning.iter().flat_map(Partitioning::physical);
        unpartitioned.into_iter().chain(parts.map(|partition| self.physical(partition)))
    }

    /// Returns the physical table of a partition.
    pub fn physical<'t>(&'t self, partition: &'t PartitionInfo) -> &'t TableInfo {
        let table = || TableInfo { id: partition.id, partitioning: None, ..self.clone() };
        partition.table.get_or_init(table)
    }

    /// Returns the physical table with this ID: a partition or the table itself.
    pub fn physical_by_id(&self, id: TableId) -> Option<&TableInfo> {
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
            None => self.owner_of(id)?.1.physical_by_id(id),
        }
    }
}

/// A lazily computed value derived from its owner. A clone starts empty, because the cloned owner may be
/// modified.
pub struct LazyCache<T>(OnceLock<Box<T>>);

impl<T> LazyCache<T> {
    /// Returns the value, computing it on first use.
    pub fn get_or_init(&self, compute: impl FnOnce() -> T) -> &T {
        self.0.get_or_init(|| Box::new(compute()))
    }

    /// Returns the value if it has been computed.
    pub fn get(&self) -> Option<&T> {
        self.0.get().map(|value| &**value)
    }
}

impl<T> Default for LazyCache<T> {
    fn default() -> Self {
        LazyCache(OnceLock::new())
    }
}

impl<T> Clone for LazyCache<T> {
    fn clone(&self) -> Self {
        LazyCache::default()
    }
}

impl<T> PartialEq for LazyCache<T> {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl<T> std::fmt::Debug for LazyCache<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("LazyCache")
    }
}
