//! A golden test of job stages, and a model check that servers at adjacent stages cannot corrupt rows or
//! indexes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::path::Path;
use std::sync::Arc;

use rutile_cluster::schema_use::{OlderUsers, SchemaUsers};
use rutile_parser::ParseOptions;
use rutile_parser::ast::Statement;
use rutile_parser::parse_one;
use rutile_schema::model::job::{JobStage, JobWork};
use rutile_schema::model::{ColumnDefault, ColumnId, IndexId, TableId, TableInfo};
use rutile_types::Collation;

use super::stages::{self, definition, has_work};
use crate::alter;
use crate::definition::create_table;
use crate::definition::foreign_key::ForeignKeyContext;
use crate::test_context;

fn work(create: &str, alter: &str) -> JobWork {
    let parse = |sql: &str| parse_one(sql.as_bytes(), ParseOptions::default()).expect(sql).statement;
    let Statement::CreateTable(create) = parse(create) else { panic!("{create}") };
    let mut old =
        create_table::build(&create, Collation::DEFAULT, &test_context::context(&[])).expect("a table");
    old.id = TableId(7);
    let old = Arc::new(old);
    let ctx = test_context::context(std::slice::from_ref(&old));
    let Statement::AlterTable(actions) = parse(alter) else { panic!("{alter}") };
    let altered =
        alter::alter_table(&old, &actions.actions, ForeignKeyContext::new(&ctx.schema, "test", &ctx), &ctx);
    let altered = altered.expect(alter);
    JobWork {
        rebuild: altered.needs_rebuild,
        online: false,
        algorithm: altered.algorithm,
        target: Arc::new(altered.table),
        old,
        database: "test".to_owned(),
        stage: JobStage::Initial,
        since: 0,
        settings: crate::job_context::job_settings(&ctx),
        statement: None,
        is_logged: false,
        interruptions: Default::default(),
    }
}

/// A server that loads several versions at once must still report the oldest version that its transactions
/// use.
#[test]
fn transaction_reports_oldest_definition_in_use() {
    let table_at = |version| TableInfo {
        version,
        ..TableInfo::clone(&work("CREATE TABLE t (a INT)", "ALTER TABLE t ADD COLUMN b INT").old)
    };
    let schema = |version| {
        Arc::new(test_context::context(&[Arc::new(table_at(version))]).schema.with_changes(version, &[]))
    };
    let usage = Arc::new(SchemaUsers::default());
    let transaction = usage.begin(schema(5), 1);
    transaction.touch([(&Arc::new(table_at(5)), false)]);
    let table = [table_at(5).id];
    assert_eq!(usage.in_use(&schema(5)).blocking_connection(OlderUsers::all(&table, 5)), None);
    // A change that waits for users of versions before 8 must wait for this transaction, unless it concerns
    // another table.
    let in_use = usage.in_use(&schema(9));
    assert_eq!(in_use.blocking_connection(OlderUsers::all(&table, 8)), Some(1));
    assert_eq!(in_use.blocking_connection(OlderUsers::all(&[], 8)), None);
    assert_eq!((in_use.schema, in_use.outdated[0].version), (9, 5));
    drop(transaction);
    assert!(usage.in_use(&schema(9)).outdated.is_empty());
}

/// Returns all stages with their definitions, starting with the old table.
fn stage_sequence(mut work: JobWork) -> Vec<(JobStage, TableInfo)> {
    let mut sequence = vec![(work.stage, definition(&work, work.stage))];
    while work.stage != JobStage::Done {
        work.stage = stages::next(&work);
        sequence.push((work.stage, definition(&work, work.stage)));
    }
    sequence
}

fn describe(table: &TableInfo) -> String {
    let columns = table.columns.iter().map(|column| {
        if column.state.is_public() {
            column.name.clone()
        } else {
            format!("{} {:?}", column.name, column.state)
        }
    });
    let indexes = table.indexes.iter().map(|index| {
        if index.state.is_public() { index.name.clone() } else { format!("{} {:?}", index.name, index.state) }
    });
    let keys = table.foreign_keys.iter().map(|key| format!("{} {:?}", key.name, key.state));
    let list = |names: Vec<String>| names.join(", ");
    format!("({}) [{}] [{}]", list(columns.collect()), list(indexes.collect()), list(keys.collect()))
}

/// Run with `UPDATE_GOLDENFILES=1` to regenerate the golden file, then review the diff.
#[test]
fn stages_match_golden_file() {
    let path = Path::new(&std::env::var("CARGO_MANIFEST_DIR").expect("run by cargo"))
        .join("src/testdata/stages.txt");
    let script = std::fs::read_to_string(&path).expect("the script");
    let mut out = String::new();
    for block in script.split("\n\n").map(str::trim).filter(|block| !block.is_empty()) {
        let mut lines = block.lines();
        let create = lines.next().expect("CREATE TABLE");
        let alter = lines.next().expect("ALTER TABLE");
        let _ = writeln!(out, "{create}\n{alter}");
        let work = work(create, alter);
        let mut back = JobWork { stage: JobStage::Initial, ..work.clone() };
        for (stage, table) in stage_sequence(work.clone()) {
            let rows = if has_work(&work, stage) { " rows" } else { "" };
            back.stage = stage;
            let returns = match stage {
                JobStage::Initial => format!(" ({:?})", stages::switch(&work)),
                _ if stages::is_irrevocable(&back) => String::new(),
                _ => format!(" back to {:?}", stages::previous(&back)),
            };
            let _ = writeln!(out, "{stage:?}{rows}{returns}: {}", describe(&table));
        }
        out.push('\n');
    }
    let mut mint = goldenfile::Mint::new(path.parent().unwrap());
    std::fs::write(mint.new_goldenpath(path.file_name().unwrap()).unwrap(), out).unwrap();
}

/// A model of storage: one row and all index entries.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Store {
    row: Option<BTreeMap<ColumnId, i64>>,
    entries: BTreeSet<(IndexId, Vec<i64>)>,
}

/// The operations of a server that sees the definition `table`, following the rules of
/// `rutile_executor::writer`.
impl Store {
    fn read(&self, table: &TableInfo) -> Option<Vec<i64>> {
        let row = self.row.as_ref()?;
        let value = |column: &rutile_schema::model::ColumnInfo| {
            row.get(&column.id).copied().unwrap_or(origin(&column.origin_default))
        };
        Some(table.columns.iter().map(value).collect())
    }

    fn entries(
        table: &TableInfo,
        row: &[i64],
        include: impl Fn(IndexId) -> bool,
    ) -> Vec<(IndexId, Vec<i64>)> {
        let indexes = table.indexes.iter().filter(|index| !table.is_clustered(index) && include(index.id));
        indexes.map(|index| (index.id, index.columns.iter().map(|part| row[part.offset]).collect())).collect()
    }

    fn write(&self, table: &TableInfo, value: Option<i64>) -> Store {
        let mut store = self.clone();
        let state =
            |id| table.indexes.iter().find(|index| index.id == id).expect("index belongs to the table").state;
        let old = self.read(table);
        if let Some(old) = &old {
            for entry in Store::entries(table, old, |id| state(id).is_deletable()) {
                store.entries.remove(&entry);
            }
        }
        store.row = value.map(|value| {
            let column_value = |(offset, column): (usize, &rutile_schema::model::ColumnInfo)| {
                if column.state.is_public() {
                    value
                } else {
                    old.as_ref().map_or(origin(&column.origin_default), |old| old[offset])
                }
            };
            let row: Vec<i64> = table.columns.iter().enumerate().map(column_value).collect();
            store.entries.extend(Store::entries(table, &row, |id| state(id).is_writable()));
            let written = table.columns.iter().zip(&row).filter(|(column, _)| column.state.is_writable());
            written.map(|(column, value)| (column.id, *value)).collect()
        });
        store
    }

    /// Backfills the entries of the existing row.
    fn fill(&self, table: &TableInfo, added: &[IndexId]) -> Store {
        let mut store = self.clone();
        if let Some(row) = self.read(table) {
            store.entries.extend(Store::entries(table, &row, |id| added.contains(&id)));
        }
        store
    }

    /// Returns whether a public index disagrees with the row.
    fn is_corrupt(&self, table: &TableInfo) -> bool {
        let public = |id| table.indexes.iter().any(|index| index.id == id && index.state.is_public());
        let expected: BTreeSet<_> = self
            .read(table)
            .map_or_else(Vec::new, |row| Store::entries(table, &row, public))
            .into_iter()
            .collect();
        expected != self.entries.iter().filter(|(id, _)| public(*id)).cloned().collect()
    }
}

fn origin(default: &ColumnDefault) -> i64 {
    match default {
        ColumnDefault::Value(value) => String::from_utf8_lossy(value).parse().expect("a number"),
        _ => -1,
    }
}

/// Explores all orders of inserts, updates and deletes by servers at each pair of adjacent stages. Returns
/// whether any reader can see a wrong or missing index entry.
fn corrupts(work: &JobWork, sequence: &[(JobStage, TableInfo)]) -> bool {
    let added: Vec<IndexId> = stages::added_indexes(work).map(|index| index.id).collect();
    let mut reached = BTreeSet::from([Store::default()]);
    for pair in sequence.windows(2) {
        let before = &pair[0].1;
        let (stage, after) = &pair[1];
        let mut new: Vec<Store> = reached.iter().cloned().collect();
        while let Some(store) = new.pop() {
            if store.is_corrupt(before) || store.is_corrupt(after) {
                return true;
            }
            for table in [before, after] {
                for value in [None, Some(1), Some(2)] {
                    let next = store.write(table, value);
                    if reached.insert(next.clone()) {
                        new.push(next);
                    }
                }
            }
        }
        if has_work(work, *stage) {
            reached = reached.iter().map(|store| store.fill(after, &added)).collect();
        }
    }
    false
}

#[test]
fn adjacent_stages_keep_indexes_consistent() {
    let create =
        "CREATE TABLE t (id INT PRIMARY KEY, a INT, b INT NOT NULL DEFAULT 5, KEY a (a), KEY ab (a, b))";
    for alter in [
        "ALTER TABLE t ADD INDEX b (b)",
        "ALTER TABLE t ADD COLUMN c INT DEFAULT 7, ADD INDEX c (c, a), ADD INDEX b (b)",
        "ALTER TABLE t DROP INDEX a",
        "ALTER TABLE t DROP INDEX ab, DROP COLUMN b",
        "ALTER TABLE t DROP INDEX a, ADD INDEX a (b)",
        "ALTER TABLE t DROP INDEX ab, DROP COLUMN b, ADD COLUMN b INT NOT NULL DEFAULT 8, ADD INDEX ab (b)",
    ] {
        let work = work(create, alter);
        assert!(!work.rebuild, "{alter}");
        let sequence = stage_sequence(work.clone());
        assert!(!corrupts(&work, &sequence), "{alter}");
        // Without the intermediate stages, the same writes corrupt the index.
        let jump = [sequence[0].clone(), sequence[sequence.len() - 1].clone()];
        assert!(corrupts(&work, &jump), "{alter} in one step");
    }
}
