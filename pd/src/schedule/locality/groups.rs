//! Placement groups: the tables that belong together, and their key ranges.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use bytes::Bytes;
use rutile_proto::codec;
use rutile_proto::key::txn_pd_key;

/// Identifies a database, or the equally numbered partitions of its tables with the same partitioning. A
/// database sorts right before its partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GroupId {
    /// The id of the database.
    pub database: i64,
    /// The partitions, or `None` for the database.
    pub partition: Option<PartitionNumber>,
}

/// The position of a partition in the tables that are partitioned alike.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PartitionNumber {
    /// A hash of the method and the bounds. A collision only places unrelated partitions together.
    pub partitioning: u32,
    /// The position, from 0.
    pub number: u32,
}

impl GroupId {
    /// Returns the group of a whole database.
    #[must_use]
    pub fn of_database(database: i64) -> GroupId {
        GroupId { database, partition: None }
    }

    /// Returns the group of this group's database.
    #[must_use]
    pub fn parent(self) -> GroupId {
        GroupId::of_database(self.database)
    }

    /// Returns whether `other` is this group, or a group of its partitions.
    #[must_use]
    pub fn includes(self, other: GroupId) -> bool {
        self == other || self == other.parent()
    }
}

impl fmt::Display for GroupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "database {}", self.database)?;
        self.partition.map_or(Ok(()), |partition| write!(f, " partition {}", partition.number))
    }
}

/// The keys of successive tables of one group, in PD's encoded form. Table ids are allocated for the whole
/// cluster, so a group has many runs if tables were created in several databases in turn.
#[derive(Clone, Debug)]
pub(super) struct Run {
    pub group: GroupId,
    pub start: Bytes,
    pub end: Bytes,
}

/// The groups of one schema version.
#[derive(Debug, Default)]
pub struct PlacementGroups {
    /// In key order.
    runs: Vec<Run>,
    /// The positions in `runs` for each group. Those of a database include those of its partitions.
    positions: BTreeMap<GroupId, Vec<usize>>,
}

/// Returns the first key of a table or partition, in PD's encoded form.
#[must_use]
pub fn table_start(table: i64) -> Bytes {
    let mut key = b"t".to_vec();
    codec::encode_i64(&mut key, table);
    txn_pd_key(&key).into()
}

impl PlacementGroups {
    /// Builds the groups from the ids of all databases, and from the ids of all tables and partitions that hold
    /// rows.
    #[must_use]
    pub fn new(databases: impl IntoIterator<Item = i64>, mut tables: Vec<(i64, GroupId)>) -> PlacementGroups {
        let positions = databases.into_iter().map(|id| (GroupId::of_database(id), Vec::new())).collect();
        let mut groups = PlacementGroups { runs: Vec::new(), positions };
        tables.sort_unstable();
        for run in tables.chunk_by(|a, b| a.1 == b.1) {
            let (first, group) = run[0];
            let (last, _) = run[run.len() - 1];
            groups.positions.entry(group).or_default().push(groups.runs.len());
            if group.partition.is_some() {
                groups.positions.entry(group.parent()).or_default().push(groups.runs.len());
            }
            groups.runs.push(Run { group, start: table_start(first), end: table_start(last + 1) });
        }
        groups
    }

    /// Iterates over all groups in order.
    pub(super) fn ids(&self) -> impl Iterator<Item = GroupId> {
        self.positions.keys().copied()
    }

    pub(super) fn contains(&self, group: GroupId) -> bool {
        self.positions.contains_key(&group)
    }

    /// Iterates in key order over the runs that a group [includes](GroupId::includes).
    pub(super) fn runs_of(&self, group: GroupId) -> impl Iterator<Item = &Run> {
        self.positions.get(&group).into_iter().flatten().map(|position| &self.runs[*position])
    }

    /// Returns the runs that overlap `[start, end)`. An empty `end` is unbounded.
    pub(super) fn runs_in(&self, start: &[u8], end: &[u8]) -> &[Run] {
        let rest = &self.runs[self.runs.partition_point(|run| run.end <= start)..];
        &rest[..rest.partition_point(|run| end.is_empty() || run.start < end)]
    }

    /// Returns the run that contains a key.
    pub(super) fn run_at(&self, key: &[u8]) -> Option<&Run> {
        self.runs_in(key, &[]).first().filter(|run| run.start <= key)
    }
}

/// Returns the boundary between two databases at which `runs` are best divided, if they have several. It has the
/// fewest databases on both of its sides, and among such is the nearest to the middle.
pub(super) fn best_boundary(runs: &[Run]) -> Option<Bytes> {
    let positions = runs.iter().enumerate().map(|(position, run)| (run.group.database, position));
    let last_positions: BTreeMap<i64, usize> = positions.collect();
    let mut divided = BTreeSet::new();
    let mut candidates = Vec::new();
    for (position, pair) in runs.windows(2).enumerate() {
        let database = pair[0].group.database;
        if last_positions[&database] > position {
            divided.insert(database);
        } else {
            divided.remove(&database);
        }
        if pair[1].group.database != database {
            candidates.push((divided.len(), (2 * (position + 1)).abs_diff(runs.len()), &pair[1].start));
        }
    }
    candidates.into_iter().min().map(|(.., key)| key.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds groups whose tables 0, 1, and so on belong to the databases that the digits name.
    fn groups(databases: &str) -> PlacementGroups {
        let group = |digit: u8| GroupId::of_database(i64::from(digit - b'0'));
        PlacementGroups::new([], (0..).zip(databases.bytes().map(group)).collect())
    }

    #[test]
    fn runs_are_found_by_key_range() {
        let groups = groups("11221");
        let databases = |start: i64, end: i64| -> Vec<i64> {
            groups
                .runs_in(&table_start(start), &table_start(end))
                .iter()
                .map(|run| run.group.database)
                .collect()
        };
        assert_eq!(databases(0, 2), [1]);
        assert_eq!(databases(1, 3), [1, 2]);
        assert_eq!(databases(2, 9), [2, 1]);
        assert!(databases(5, 9).is_empty() && groups.run_at(&table_start(5)).is_none());
        assert_eq!(groups.runs_in(&[], &[]).len(), 3);
    }

    #[test]
    fn boundary_divides_few_databases() {
        for (databases, table) in
            [("111", None), ("1234", Some(2)), ("1212123", Some(6)), ("12123434", Some(4))]
        {
            assert_eq!(best_boundary(&groups(databases).runs), table.map(table_start), "{databases}");
        }
    }
}
