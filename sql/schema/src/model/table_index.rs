//! The keys under which a schema snapshot indexes its tables, so that no search has to visit all of them.

use std::hash::{DefaultHasher, Hash, Hasher};

use rutile_types::Collation;

use super::{DatabaseInfo, TableId, TableInfo};

/// The case-insensitive hash of a name. It is not stored, and different names may have the same one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct NameHash(u64);

impl NameHash {
    /// Returns the hash of a name with these parts.
    pub fn of(parts: &[&str]) -> NameHash {
        let mut hasher = DefaultHasher::new();
        for part in parts {
            part.to_lowercase().hash(&mut hasher);
        }
        NameHash(hasher.finish())
    }

    /// Returns the hash of an object of a database whose name is compared by its [`collated_name`].
    pub fn of_collated(database: &str, name: &str) -> NameHash {
        let mut hasher = DefaultHasher::new();
        database.to_lowercase().hash(&mut hasher);
        collated_name(name).hash(&mut hasher);
        NameHash(hasher.finish())
    }

    pub(super) fn of_pair((first, second): &(String, String)) -> NameHash {
        NameHash::of(&[first, second])
    }
}

/// A property by which [`InfoSchema::tables_with`](super::InfoSchema::tables_with) finds tables and views.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TableKey {
    /// A multi-step change is in progress.
    Changing,
    /// [`TableInfo::is_unpublished`]
    Unpublished,
    /// The table is in an old form.
    OldForm,
    /// The table has a TTL, even a disabled one.
    Expiring,
    /// A view that is not built in.
    View,
    /// The name of the table, or of one of its foreign keys, is not [plain](is_plain_name).
    UnusualName,
    /// The database or the name of a foreign key's parent is not plain. The parent need not exist.
    UnusualParent,
    /// [`TableInfo::version`]
    Version(i64),
    /// [`TableInfo::original_id`]
    Original(TableId),
    /// The physical ID of a partition.
    Partition(TableId),
    /// The SRID attribute of a column.
    Srid(u32),
    /// The table's name, without its database.
    Name(NameHash),
    /// The database and name of a foreign key's parent.
    Parent(NameHash),
    /// The database and name of a table that the view reads.
    ViewSource(NameHash),
    /// The table's database, and the [collated](NameHash::of_collated) name of a foreign key.
    ForeignKeyName(NameHash),
    /// The table's database, and the [collated](NameHash::of_collated) name of a trigger.
    Trigger(NameHash),
    /// The user and host of the definer of the view or of a trigger.
    Definer(NameHash),
}

/// Returns whether a name is printable ASCII without a trailing space. Two such names that are equal in the
/// collation of the system tables differ at most in case.
pub fn is_plain_name(name: &str) -> bool {
    name.bytes().all(|byte| (b' '..=b'~').contains(&byte)) && !name.ends_with(' ')
}

/// Returns the sort key of a name in the collation of MySQL's data dictionary, which ignores letter case and
/// accents. The names of stored programs, foreign keys and partitions must differ in it, or a MySQL replica
/// refuses the second one.
pub fn collated_name(name: &str) -> Vec<u8> {
    Collation::Utf8mb3GeneralCi.sort_key(folded_name(name).as_bytes())
}

/// Returns a name as MySQL's data dictionary compares those of columns, indexes and CHECK constraints: in
/// lower case, with `?` for each character beyond U+FFFF.
pub fn folded_name(name: &str) -> String {
    // MySQL maps each character to a single one, so `İ` becomes `i`.
    let fold = |character: char| character.to_lowercase().next().filter(|_| character <= '\u{FFFF}');
    name.chars().map(|character| fold(character).unwrap_or('?')).collect()
}

/// Returns the keys of a table, possibly with duplicates.
pub(super) fn keys_of(database: &DatabaseInfo, table: &TableInfo) -> Vec<TableKey> {
    let mut keys = vec![TableKey::Version(table.version), TableKey::Name(NameHash::of(&[&table.name]))];
    keys.extend(table.change.is_some().then_some(TableKey::Changing));
    keys.extend(table.is_unpublished.then_some(TableKey::Unpublished));
    keys.extend(table.is_in_old_form().then_some(TableKey::OldForm));
    keys.extend(table.ttl.is_some().then_some(TableKey::Expiring));
    keys.extend((!is_plain_name(&table.name)).then_some(TableKey::UnusualName));
    keys.extend(table.original_id.map(TableKey::Original));
    keys.extend(table.columns.iter().filter_map(|column| column.srid).map(TableKey::Srid));
    if let Some(partitioning) = &table.partitioning {
        keys.extend(partitioning.physical().map(|partition| TableKey::Partition(partition.id)));
    }
    if let Some(view) = &table.view {
        keys.extend((table.id.0 > 0).then_some(TableKey::View));
        keys.extend(view.tables.iter().map(|source| TableKey::ViewSource(NameHash::of_pair(source))));
        keys.push(TableKey::Definer(NameHash::of_pair(&view.definer)));
    }
    for key in &table.foreign_keys {
        keys.push(TableKey::Parent(NameHash::of(&[&key.parent_database, &key.parent])));
        let is_plain = is_plain_name(&key.parent_database) && is_plain_name(&key.parent);
        keys.extend((!is_plain).then_some(TableKey::UnusualParent));
        keys.extend((!is_plain_name(&key.name)).then_some(TableKey::UnusualName));
        keys.push(TableKey::ForeignKeyName(NameHash::of_collated(&database.name, &key.name)));
    }
    for trigger in &table.triggers {
        keys.push(TableKey::Trigger(NameHash::of_collated(&database.name, &trigger.name)));
        keys.push(TableKey::Definer(NameHash::of_pair(&trigger.definer)));
    }
    keys
}
