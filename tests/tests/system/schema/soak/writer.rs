//! A writer that modifies its own rows and verifies them against a model.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use rutile_tests::session::StatementFailure;

use super::WRITERS;
use super::client::SoakClient;
use super::model::{CHILDREN, COLUMNS, Model, ModelRow, PARENTS, ROWS_MAX, TABLES};

/// Number of rounds between full verifications.
const VERIFY_INTERVAL_ROUNDS: u32 = 60;
/// Number of statements retained in the history.
const HISTORY_MAX: usize = 1000;

/// A statement and its effect on the rows.
struct RowWrite {
    text: String,
    table: usize,
    rows: Vec<(i64, Option<ModelRow>)>,
    /// Expected affected row count, if it is known.
    affected: Option<u64>,
}

struct Writer {
    number: i64,
    client: SoakClient,
    rng: StdRng,
    model: Model,
    /// Number of values of `u` generated so far.
    u_counter: i64,
    /// Id of a parent row of any writer that existed a moment ago.
    parent: Option<i64>,
    /// Recently executed statements, for diagnosing a mismatch.
    recent: VecDeque<HistoryEntry>,
}

struct HistoryEntry {
    seconds: f64,
    server: usize,
    text: String,
    table: usize,
    ids: Vec<i64>,
}

/// Runs one writer until writers are stopped.
pub async fn write(client: SoakClient, number: usize, rng: StdRng) {
    let mut writer = Writer {
        number: number as i64,
        client,
        rng,
        model: Model::default(),
        u_counter: 0,
        parent: None,
        recent: VecDeque::new(),
    };
    writer.fill().await;
    let mut round = 0_u32;
    while writer.client.soak.should_write() {
        round += 1;
        if round.is_multiple_of(VERIFY_INTERVAL_ROUNDS) {
            writer.verify().await;
        }
        writer.find_parent().await;
        writer.round().await;
        if writer.rng.random_bool(0.02) {
            let server = writer.rng.random_range(0..3);
            writer.client.switch_to(server);
        }
        let pause = writer.rng.random_range(0..20);
        tokio::time::sleep(Duration::from_millis(pause)).await;
    }
    writer.verify().await;
}

impl Writer {
    /// Picks a parent row, which another writer may delete at any time.
    async fn find_parent(&mut self) {
        let min_id = self.rng.random_range(0..ROWS_MAX[PARENTS] * WRITERS as i64);
        let query = format!("SELECT id FROM parents WHERE id >= {min_id} ORDER BY id LIMIT 1");
        self.parent = match self.client.query::<i64>(&query).await {
            Ok((ids, _)) => ids.first().copied(),
            Err(failure) => {
                self.check_failure(&query, PARENTS, &failure);
                None
            }
        };
    }

    /// Inserts the initial rows. Large tables are altered with different algorithms than small ones.
    async fn fill(&mut self) {
        const ROWS: i64 = 100;
        for (table, rows_max) in ROWS_MAX.into_iter().enumerate() {
            for first in (0..rows_max).step_by(ROWS as usize) {
                let id = |at: i64, writer| at * WRITERS as i64 + writer;
                let end = rows_max.min(first + ROWS);
                let rows = (first..end).map(|at| (id(at, self.number), self.new_row(table))).collect();
                let change = Self::insert("INSERT", table, rows, "", self.number);
                self.run_autocommit(&change).await;
            }
        }
    }

    /// Runs an autocommit statement and updates the model.
    async fn run_autocommit(&mut self, change: &RowWrite) {
        let result = self.execute(change).await;
        let mut after = self.model.clone();
        for (id, row) in &change.rows {
            after.set((change.table, *id), row.clone());
        }
        match result {
            Ok(()) => self.model = after,
            Err(StatementFailure::Unknown(_)) => self.model.union_with(&after),
            Err(_) => {}
        }
    }

    /// Runs one statement or one transaction.
    async fn round(&mut self) {
        if self.rng.random_bool(0.6) {
            let change = self.choose(&self.model.clone());
            return self.run_autocommit(&change).await;
        }
        let mut after = self.model.clone();
        let mut changes = Vec::new();
        for _ in 0..self.rng.random_range(1..5) {
            let change = self.choose(&after);
            for (id, row) in &change.rows {
                after.set((change.table, *id), row.clone());
            }
            changes.push(change);
        }
        let is_open = self.client.run("BEGIN").await.is_ok();
        for change in &changes {
            if !is_open || self.execute(change).await.is_err() {
                // This fails if the connection is gone, in which case there is nothing to roll back.
                self.client.run("ROLLBACK").await.ok();
                return;
            }
        }
        let end = if self.rng.random_bool(0.1) { "ROLLBACK" } else { "COMMIT" };
        let server = self.client.server();
        let start = self.client.soak.seconds();
        let result = self.client.run(end).await;
        for change in &changes {
            self.record(
                start,
                server,
                &format!("{end}: {}", if result.is_ok() { "done" } else { "failed" }),
                change,
            );
        }
        match (result, end) {
            (_, "ROLLBACK") => {}
            (Ok(_), _) => self.model = after,
            (Err(StatementFailure::Unknown(_)), _) => self.model.union_with(&after),
            (Err(failure), _) => self.check_failure(end, CHILDREN, &failure),
        }
    }

    async fn execute(&mut self, change: &RowWrite) -> Result<(), StatementFailure> {
        let server = self.client.server();
        let start = self.client.soak.seconds();
        match self.client.run(&change.text).await {
            Ok(affected) => {
                self.record(start, server, &change.text, change);
                self.client.soak.count("statement done");
                if change.affected.is_some_and(|expected| expected != affected) {
                    let text = &change.text;
                    let expected = change.affected;
                    self.client
                        .soak
                        .report_violation(format!("{text}: {affected} rows and not {expected:?}"));
                }
                Ok(())
            }
            Err(failure) => {
                self.check_failure(&change.text, change.table, &failure);
                Err(failure)
            }
        }
    }

    fn record(&mut self, start: f64, server: usize, statement: &str, change: &RowWrite) {
        let text = format!("{statement:.200} (began {start:.2})");
        let ids = change.rows.iter().map(|(id, _)| *id).collect();
        let seconds = self.client.soak.seconds();
        self.recent.push_back(HistoryEntry { seconds, server, text, table: change.table, ids });
        if self.recent.len() > HISTORY_MAX {
            self.recent.pop_front();
        }
    }

    /// Returns the recent statements that touched a row.
    fn history(&self, table: usize, id: i64) -> String {
        let entries = self.recent.iter().filter(|entry| entry.table == table && entry.ids.contains(&id));
        entries
            .map(|entry| format!("\n  {:.2} server {}: {}", entry.seconds, entry.server, entry.text))
            .collect()
    }

    /// Counts a failure, and reports a violation if it is unexpected.
    fn check_failure(&self, text: &str, table: usize, failure: &StatementFailure) {
        let soak = &self.client.soak;
        match failure {
            StatementFailure::Rejected(code, message) => {
                let is_expected = match code {
                    // Lock wait timeout, deadlock, changed table definition or expired schema lease.
                    1205 | 1213 | 1412 | 8027 | 8028 => true,
                    // Only `d` can have duplicate values.
                    1062 => message.contains(".ud'"),
                    1451 => table == PARENTS,
                    1452 => table == CHILDREN,
                    _ => false,
                };
                soak.count(&format!("statement rejected with {code}"));
                if !is_expected {
                    soak.report_violation(format!(
                        "server {}: {text}: {code}: {message}",
                        self.client.server()
                    ));
                }
            }
            StatementFailure::Unknown(_) => soak.count("statement unknown"),
            StatementFailure::NotConnected(_) => soak.count("no connection"),
        }
    }

    fn new_row(&mut self, table: usize) -> ModelRow {
        self.u_counter += 1;
        let length = self.rng.random_range(0..200);
        let letter = ['a', 'b', 'c', 'é', 'ß'][self.rng.random_range(0..5)];
        ModelRow {
            u: self.u_counter * WRITERS as i64 + self.number,
            d: self.rng.random_bool(0.8).then(|| self.rng.random_range(0..4_000_000)),
            n: self.rng.random_range(0..1000),
            s: std::iter::repeat_n(letter, length).collect(),
            parent: self.parent.filter(|_| table == CHILDREN),
        }
    }

    /// Chooses the next write, given the state of the rows in `model`.
    fn choose(&mut self, model: &Model) -> RowWrite {
        let table = [PARENTS, CHILDREN, CHILDREN, CHILDREN, 2, 2][self.rng.random_range(0..6)];
        let name = TABLES[table];
        let step = WRITERS as i64;
        let first = self.rng.random_range(0..ROWS_MAX[table]) * step + self.number;
        let count = if self.rng.random_bool(0.3) { self.rng.random_range(2..12) } else { 1 };
        let ids: Vec<i64> =
            (0..count).map(|at| first + at * step).filter(|id| *id < ROWS_MAX[table] * step).collect();
        let states: Vec<_> = ids.iter().map(|id| model.states((table, *id))).collect();
        let present: Vec<(i64, ModelRow)> = ids
            .iter()
            .zip(&states)
            .filter_map(|(id, states)| match states {
                [Some(row)] => Some((*id, row.clone())),
                _ => None,
            })
            .collect();
        let is_uncertain = states.iter().any(|states| states.len() > 1);
        let range = format!("w = {} AND id BETWEEN {first} AND {}", self.number, ids[ids.len() - 1]);
        match self.rng.random_range(0..10) {
            _ if !is_uncertain && present.is_empty() => {
                let rows = ids.iter().map(|id| (*id, self.new_row(table))).collect();
                Self::insert("INSERT", table, rows, "", self.number)
            }
            0..2 => {
                let rows: Vec<(i64, ModelRow)> = ids.iter().map(|id| (*id, self.new_row(table))).collect();
                // Leave `d` NULL. A duplicate value would replace another row, possibly another writer's.
                let rows = rows.into_iter().map(|(id, row)| (id, ModelRow { d: None, ..row })).collect();
                if self.rng.random_bool(0.5) {
                    Self::insert("REPLACE", table, rows, "", self.number)
                } else {
                    let values = "AS new ON DUPLICATE KEY UPDATE u = new.u, d = new.d, n = new.n, s = new.s, \
                                      parent = new.parent";
                    Self::insert("INSERT", table, rows, values, self.number)
                }
            }
            2..4 => RowWrite {
                text: format!("DELETE FROM {name} WHERE {range}"),
                table,
                rows: ids.iter().map(|id| (*id, None)).collect(),
                affected: (!is_uncertain).then_some(present.len() as u64),
            },
            _ if is_uncertain => {
                let rows = ids.iter().map(|id| (*id, ModelRow { d: None, ..self.new_row(table) })).collect();
                Self::insert("REPLACE", table, rows, "", self.number)
            }
            4..7 => {
                let change = |row: ModelRow| ModelRow { n: row.n + 1, ..row };
                RowWrite {
                    text: format!("UPDATE {name} SET n = n + 1 WHERE {range}"),
                    table,
                    affected: Some(present.len() as u64),
                    rows: present.into_iter().map(|(id, row)| (id, Some(change(row)))).collect(),
                }
            }
            _ => {
                let (id, old) = present[0].clone();
                let new = self.new_row(table);
                let d = new.d.map_or("NULL".to_owned(), |d| d.to_string());
                let row = ModelRow { u: new.u, d: new.d, s: new.s, ..old.clone() };
                let conditions = [format!("id = {id}"), format!("u = {}", old.u)];
                let condition = &conditions[self.rng.random_range(0..2)];
                RowWrite {
                    text: format!(
                        "UPDATE {name} SET u = {}, d = {d}, s = '{}' WHERE {condition}",
                        row.u, row.s
                    ),
                    table,
                    rows: vec![(id, Some(row))],
                    affected: Some(1),
                }
            }
        }
    }

    fn insert(verb: &str, table: usize, rows: Vec<(i64, ModelRow)>, suffix: &str, writer: i64) -> RowWrite {
        let number = |value: Option<i64>| value.map_or("NULL".to_owned(), |value| value.to_string());
        let values: Vec<String> = rows
            .iter()
            .map(|(id, row)| {
                let d = number(row.d);
                let parent = number(row.parent);
                format!("({id}, {}, {d}, {}, '{}', {parent}, {writer})", row.u, row.n, row.s)
            })
            .collect();
        RowWrite {
            text: format!(
                "{verb} INTO {} ({COLUMNS}, w) VALUES {} {suffix}",
                TABLES[table],
                values.join(", ")
            ),
            table,
            affected: (verb == "INSERT" && suffix.is_empty()).then_some(rows.len() as u64),
            rows: rows.into_iter().map(|(id, row)| (id, Some(row))).collect(),
        }
    }

    /// Compares all of the writer's rows with the model.
    async fn verify(&mut self) {
        for (table, name) in TABLES.iter().enumerate() {
            let query = format!("SELECT {COLUMNS} FROM {name} WHERE w = {}", self.number);
            type RawRow = (i64, i64, Option<i64>, i64, String, Option<i64>);
            let rows: Vec<RawRow> = match self.client.query(&query).await {
                Ok((rows, _)) => rows,
                Err(failure) => {
                    self.check_failure(&query, table, &failure);
                    continue;
                }
            };
            let actual: BTreeMap<i64, ModelRow> = rows
                .into_iter()
                .map(|(id, u, d, n, s, parent)| (id, ModelRow { u, d, n, s, parent }))
                .collect();
            if let Some((id, mismatch)) = self.model.contradiction(table, &actual) {
                let history = self.history(table, id);
                self.client.soak.report_violation(format!(
                    "server {}: {name}: {mismatch}{history}",
                    self.client.server()
                ));
            }
            self.detach_orphans(table, &actual).await;
        }
    }

    /// Clears the parent of children whose parent was deleted while there was no foreign key.
    async fn detach_orphans(&mut self, table: usize, actual: &BTreeMap<i64, ModelRow>) {
        if table != CHILDREN {
            return;
        }
        let query = format!(
            "SELECT c.id FROM children c LEFT JOIN parents p ON c.parent = p.id \
             WHERE c.w = {} AND c.parent IS NOT NULL AND p.id IS NULL",
            self.number
        );
        let Ok((orphans, _)) = self.client.query::<i64>(&query).await else { return };
        for id in orphans {
            let (Some(row), [Some(_)]) = (actual.get(&id), self.model.states((table, id))) else { continue };
            let row = Some(ModelRow { parent: None, ..row.clone() });
            let text = format!("UPDATE children SET parent = NULL WHERE id = {id}");
            self.run_autocommit(&RowWrite { text, table, rows: vec![(id, row)], affected: Some(1) }).await;
        }
    }
}
