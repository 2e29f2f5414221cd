//! The databases, tables and programs of a schema snapshot.
//!
//! They are held in persistent maps: a version shares all nodes with its predecessor except those on the
//! paths to what has changed. So a change takes time that is logarithmic in the number of tables.

use std::sync::{Arc, OnceLock};

use rpds::{HashTrieMapSync, RedBlackTreeMapSync, RedBlackTreeSetSync};
use rutile_parser::NameCase;
use rutile_parser::ast::ProgramKind;

use super::size::OBJECT_BYTES;
use super::table_index::{NameHash, TableKey, is_plain_name, keys_of};
use super::{DatabaseId, DatabaseInfo, ProgramKey, Referrer, StoredProgram, TableId, TableInfo};

type IdMap<K, V> = HashTrieMapSync<K, V, ahash::RandomState>;

/// A table with its database.
pub type TableEntry = (Arc<DatabaseInfo>, Arc<TableInfo>);

/// A database with its tables.
#[derive(Debug, Clone)]
pub struct DatabaseEntry {
    pub info: Arc<DatabaseInfo>,
    /// Tables by the [key](NameCase::table_key) of their name, which is the order of SHOW TABLES.
    pub tables: RedBlackTreeMapSync<String, Arc<TableInfo>>,
}

/// The objects and their indexes. Only the methods below modify them.
#[derive(Debug, Clone, Default)]
pub(super) struct Objects {
    pub name_case: NameCase,
    /// Databases by the [key](NameCase::database_key) of their name.
    pub databases: RedBlackTreeMapSync<String, DatabaseEntry>,
    database_names: IdMap<DatabaseId, String>,
    /// The keys of the databases whose names are not plain.
    pub unusual_databases: RedBlackTreeSetSync<String>,
    pub by_id: IdMap<TableId, TableEntry>,
    index: RedBlackTreeSetSync<(TableKey, TableId)>,
    /// The foreign keys that refer to a table, computed on first use. A table without a cell has none.
    /// Versions share a cell only if the table and all its children are the same in them.
    pub referrers: IdMap<TableId, Arc<OnceLock<Vec<Referrer>>>>,
    /// Procedures, functions and events.
    pub programs: RedBlackTreeMapSync<ProgramKey, Arc<StoredProgram>>,
    pub events: RedBlackTreeMapSync<ProgramKey, Arc<StoredProgram>>,
    program_definers: RedBlackTreeSetSync<(NameHash, ProgramKey)>,
    pub sizes: DefinitionSizes,
}

/// The [estimated memory](super::size) of the objects.
#[derive(Debug, Clone, Default)]
pub(super) struct DefinitionSizes {
    pub total_bytes: usize,
    /// The size of all objects that have been dropped or replaced on the way to this version.
    pub retired_bytes: usize,
    by_database: IdMap<DatabaseId, usize>,
}

impl DefinitionSizes {
    pub fn database_bytes(&self, database: DatabaseId) -> usize {
        self.by_database.get(&database).copied().unwrap_or(0)
    }

    fn add(&mut self, database: DatabaseId, bytes: usize) {
        self.total_bytes += bytes;
        self.by_database.insert_mut(database, self.database_bytes(database) + bytes);
    }

    fn remove(&mut self, database: DatabaseId, bytes: usize) {
        self.total_bytes -= bytes;
        self.retired_bytes += bytes;
        let left_bytes = self.database_bytes(database) - bytes;
        if left_bytes == 0 {
            self.by_database.remove_mut(&database);
        } else {
            self.by_database.insert_mut(database, left_bytes);
        }
    }
}

/// Returns the smallest key that a program of this database can have.
fn first_program_key(database: DatabaseId) -> ProgramKey {
    ProgramKey::new(database, ProgramKind::Function, "")
}

impl Objects {
    pub fn new(name_case: NameCase) -> Objects {
        Objects { name_case, ..Objects::default() }
    }

    pub fn database(&self, name: &str) -> Option<&DatabaseEntry> {
        self.databases.get(&*self.name_case.database_key(name))
    }

    pub fn database_by_id(&self, id: DatabaseId) -> Option<&DatabaseEntry> {
        self.databases.get(self.database_names.get(&id)?)
    }

    pub fn table(&self, database: &str, table: &str) -> Option<&Arc<TableInfo>> {
        self.database(database)?.tables.get(&*self.name_case.table_key(database, table))
    }

    /// Returns the tables with a key from `first` to `last`, ordered by key and ID.
    pub fn tables_between(&self, first: TableKey, last: TableKey) -> impl Iterator<Item = &TableEntry> {
        let found = self.index.range((first, TableId(i64::MIN))..=(last, TableId(i64::MAX)));
        found.filter_map(move |(_, id)| self.by_id.get(id))
    }

    pub fn programs_of(&self, database: DatabaseId) -> impl Iterator<Item = &Arc<StoredProgram>> {
        let programs = self.programs.range(first_program_key(database)..);
        programs.take_while(move |(key, _)| key.database == database).map(|(_, program)| program)
    }

    pub fn programs_defined_by(&self, definer: NameHash) -> impl Iterator<Item = &Arc<StoredProgram>> {
        let found = self.program_definers.range((definer, first_program_key(DatabaseId(i64::MIN)))..);
        found.take_while(move |(hash, _)| *hash == definer).filter_map(move |(_, key)| self.programs.get(key))
    }

    /// Adds a database. It takes over the tables of the database with the same ID, or else with the same
    /// name: `mysql` has both system tables and stored tables.
    pub fn put_database(&mut self, info: DatabaseInfo) {
        let id = info.id;
        let name = self.name_case.database_key(&info.name).into_owned();
        let old = self.database_by_id(id).or_else(|| self.databases.get(&name)).map(|old| old.info.id);
        let tables = old.map_or_else(Vec::new, |old| self.take_database(old));
        if !is_plain_name(&info.name) {
            self.unusual_databases.insert_mut(name.clone());
        }
        self.sizes.add(id, OBJECT_BYTES);
        self.database_names.insert_mut(id, name.clone());
        let entry = DatabaseEntry { info: Arc::new(info), tables: RedBlackTreeMapSync::new_sync() };
        self.databases.insert_mut(name, entry);
        for table in tables {
            self.put_table(id, table);
        }
    }

    /// Removes a database with its tables and programs.
    pub fn remove_database(&mut self, id: DatabaseId) {
        self.take_database(id);
        let keys: Vec<ProgramKey> =
            self.programs_of(id).map(|program| ProgramKey::new(id, program.kind(), &program.name)).collect();
        for key in &keys {
            self.remove_program(key);
        }
    }

    /// Removes a database with its tables, and returns the tables.
    fn take_database(&mut self, id: DatabaseId) -> Vec<Arc<TableInfo>> {
        let Some(entry) = self.database_by_id(id) else { return Vec::new() };
        let name = self.name_case.database_key(&entry.info.name).into_owned();
        let tables: Vec<Arc<TableInfo>> = entry.tables.values().cloned().collect();
        for table in &tables {
            self.remove_table(table.id);
        }
        self.sizes.remove(id, OBJECT_BYTES);
        self.database_names.remove_mut(&id);
        self.unusual_databases.remove_mut(&name);
        self.databases.remove_mut(&name);
        tables
    }

    /// Adds or replaces a table, unless the database is unknown. Another table of that name only loses the
    /// name, because a later change of the same batch renames or drops it.
    pub fn put_table(&mut self, database: DatabaseId, table: Arc<TableInfo>) {
        let Some(database) = self.database_by_id(database).map(|entry| Arc::clone(&entry.info)) else {
            return;
        };
        self.remove_table(table.id);
        let case = self.name_case;
        if let Some(entry) = self.databases.get_mut(&*case.database_key(&database.name)) {
            let name = case.table_key(&database.name, &table.name).into_owned();
            if let Some(displaced) = entry.tables.get(&name) {
                self.referrers.remove_mut(&displaced.id);
            }
            entry.tables.insert_mut(name, Arc::clone(&table));
        }
        for key in keys_of(&database, &table) {
            self.index.insert_mut((key, table.id));
        }
        self.reset_parents(&table);
        let as_parent = TableKey::Parent(NameHash::of(&[&database.name, &table.name]));
        if self.tables_between(as_parent, as_parent).next().is_some() {
            self.referrers.insert_mut(table.id, Arc::default());
        }
        self.sizes.add(database.id, table.counted_bytes());
        self.by_id.insert_mut(table.id, (database, table));
    }

    /// Removes a table if it is in this database. It may have moved to another database earlier in the same
    /// batch.
    pub fn detach_table(&mut self, database: DatabaseId, id: TableId) {
        if self.by_id.get(&id).is_some_and(|(info, _)| info.id == database) {
            self.remove_table(id);
        }
    }

    fn remove_table(&mut self, id: TableId) {
        let Some((database, table)) = self.by_id.get(&id).cloned() else { return };
        self.sizes.remove(database.id, table.counted_bytes());
        self.by_id.remove_mut(&id);
        let case = self.name_case;
        let name = case.table_key(&database.name, &table.name).into_owned();
        if let Some(entry) = self.databases.get_mut(&*case.database_key(&database.name))
            && entry.tables.get(&name).is_some_and(|named| named.id == id)
        {
            entry.tables.remove_mut(&name);
        }
        for key in keys_of(&database, &table) {
            self.index.remove_mut(&(key, id));
        }
        self.referrers.remove_mut(&id);
        self.reset_parents(&table);
    }

    /// Gives the parents of a table new cells for their referrers.
    fn reset_parents(&mut self, child: &TableInfo) {
        for key in &child.foreign_keys {
            if let Some(parent) = self.table(&key.parent_database, &key.parent).map(|parent| parent.id) {
                self.referrers.insert_mut(parent, Arc::default());
            }
        }
    }

    pub fn put_program(&mut self, database: DatabaseId, program: Arc<StoredProgram>) {
        let key = ProgramKey::new(database, program.kind(), &program.name);
        self.remove_program(&key);
        self.sizes.add(database, program.definition_bytes());
        self.program_definers.insert_mut((NameHash::of_pair(&program.definer), key.clone()));
        if key.kind == ProgramKind::Event {
            self.events.insert_mut(key.clone(), Arc::clone(&program));
        }
        self.programs.insert_mut(key, program);
    }

    pub fn remove_program(&mut self, key: &ProgramKey) {
        let Some(program) = self.programs.get(key) else { return };
        self.sizes.remove(key.database, program.definition_bytes());
        self.program_definers.remove_mut(&(NameHash::of_pair(&program.definer), key.clone()));
        if key.kind == ProgramKind::Event {
            self.events.remove_mut(key);
        }
        self.programs.remove_mut(key);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, VecDeque};

    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};
    use rutile_parser::ast::ReferentialAction;
    use rutile_types::Collation;

    use super::*;
    use crate::model::{CatalogChange, ForeignKeyInfo, InfoSchema, SchemaState, TableKind};

    const DATABASES: i64 = 3;
    const NAMES: i64 = 5;

    /// The tables by the numbers in the names of their database and of themselves.
    type Model = BTreeMap<(i64, i64), Arc<TableInfo>>;

    fn put_database(number: i64) -> CatalogChange {
        let name = format!("Db{number}");
        CatalogChange::PutDatabase(DatabaseInfo {
            id: DatabaseId(number),
            name,
            collation: Collation::DEFAULT,
        })
    }

    fn random_name(rng: &mut StdRng) -> (i64, i64) {
        (rng.random_range(0..DATABASES), rng.random_range(0..NAMES))
    }

    /// Puts a table with random foreign keys, whose parents need not exist.
    fn put(
        model: &mut Model,
        name: (i64, i64),
        id: TableId,
        version: i64,
        rng: &mut StdRng,
    ) -> CatalogChange {
        let mut table = TableInfo::new(id, format!("T{}", name.1), TableKind::Base, Collation::DEFAULT);
        table.version = version;
        for number in 0..rng.random_range(0..3_u32) {
            let parent = random_name(rng);
            table.foreign_keys.push(ForeignKeyInfo {
                name: format!("key{number}"),
                columns: Vec::new(),
                parent_database: format!("dB{}", parent.0),
                parent: format!("t{}", parent.1),
                parent_columns: Vec::new(),
                on_delete: ReferentialAction::Cascade,
                on_update: ReferentialAction::Cascade,
                state: SchemaState::Public,
            });
        }
        let table = Arc::new(table);
        model.insert(name, Arc::clone(&table));
        CatalogChange::PutTable(DatabaseId(name.0), table)
    }

    fn random_changes(model: &mut Model, version: i64, rng: &mut StdRng) -> Vec<CatalogChange> {
        let from = random_name(rng);
        let to = random_name(rng);
        let database = DatabaseId(from.0);
        let mut changes = Vec::new();
        let id_at = |name: (i64, i64)| model.get(&name).map(|table| table.id);
        let source = id_at(from);
        let target = id_at(to);
        match (rng.random_range(0..20_u32), source) {
            (0, _) => {
                model.retain(|name, _| name.0 != from.0);
                return vec![CatalogChange::DropDatabase(database), put_database(from.0)];
            }
            (1, _) => changes.push(put_database(from.0)),
            (_, None) => changes.push(put(model, from, TableId(version), version, rng)),
            (2..=5, Some(id)) => {
                model.remove(&from);
                changes.push(CatalogChange::DropTable(database, id));
            }
            (6..=8, Some(id)) => {
                changes.push(CatalogChange::DetachTable(database, id));
                changes.push(put(model, from, TableId(version), version, rng));
            }
            // A change in place, a rename or a swap.
            (_, Some(id)) => {
                model.remove(&from);
                changes.push(put(model, to, id, version, rng));
                if let Some(other) = target.filter(|other| *other != id) {
                    changes.push(put(model, from, other, version, rng));
                }
                if from.0 != to.0 {
                    changes.push(CatalogChange::DetachTable(database, id));
                }
            }
        }
        if rng.random_bool(0.5) {
            changes.reverse();
        }
        changes
    }

    fn check(schema: &InfoSchema, model: &Model) {
        let version = schema.version();
        assert_eq!(schema.all_tables().count(), model.len(), "version {version}");
        assert_eq!(schema.databases().map(|entry| entry.tables.size()).sum::<usize>(), model.len());
        for ((database, name), table) in model {
            let database = format!("dB{database}");
            let name = format!("t{name}");
            assert_eq!(schema.permanent(&database, &name), Some(table), "version {version}");
            let mut expected = Vec::new();
            for child in model.values() {
                for (position, key) in child.foreign_keys.iter().enumerate() {
                    if key.parent_database == database && key.parent == name {
                        expected.push((child.id, child.version, position));
                    }
                }
            }
            let found = schema.referrers(table.id).iter();
            let found: Vec<_> = found.map(|child| (child.table.id, child.table.version, child.key)).collect();
            assert_eq!(found, expected, "version {version}, {database}.{name}");
            let namesakes = model.values().filter(|other| other.name == table.name).count();
            assert_eq!(schema.tables_with(TableKey::Name(NameHash::of(&[&name]))).count(), namesakes);
        }
        for entry in schema.databases() {
            let tables_bytes: usize = entry.tables.values().map(|table| table.definition_bytes()).sum();
            assert_eq!(
                schema.database_bytes(entry.info.id),
                OBJECT_BYTES + tables_bytes,
                "version {version}"
            );
        }
        let recent = model.values().filter(|table| table.version > version - 5).count();
        assert_eq!(schema.tables_changed_since(version - 5).count(), recent, "version {version}");
    }

    #[test]
    fn indexes_agree_with_a_model_in_current_and_earlier_versions() {
        let mut rng = StdRng::seed_from_u64(1);
        let mut model = Model::new();
        let mut earlier = VecDeque::new();
        let databases: Vec<_> = (0..DATABASES).map(put_database).collect();
        let mut schema = InfoSchema::empty(NameCase::Insensitive).with_changes(0, &databases);
        for version in 1..=2000 {
            schema = schema.with_changes(version, &random_changes(&mut model, version, &mut rng));
            // Cells must be right whichever version fills them.
            if rng.random_bool(0.5) {
                check(&schema, &model);
            }
            earlier.push_back((schema.clone(), model.clone()));
            if earlier.len() > 10 {
                let (schema, model) = earlier.pop_front().unwrap();
                check(&schema, &model);
            }
        }
        let drops: Vec<_> = (0..DATABASES).map(|id| CatalogChange::DropDatabase(DatabaseId(id))).collect();
        let objects = schema.with_changes(2001, &drops).objects;
        assert!(objects.databases.is_empty() && objects.database_names.is_empty());
        assert!(objects.sizes.total_bytes == 0 && objects.sizes.by_database.is_empty());
        assert!(objects.by_id.is_empty() && objects.index.is_empty() && objects.referrers.is_empty());
    }
}
