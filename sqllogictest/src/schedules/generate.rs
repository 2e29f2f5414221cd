//! Random schedules of row locks. All keys come from a handful of values, so that sessions conflict often.

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use super::plan::{
    CHILD, COLUMNS, ID, InitialRow, Kind, Mix, NON_UNIQUE, NULL, PARENT, Plan, READ_COMMITTED,
    READ_UNCOMMITTED, REPEATABLE_READ, SERIALIZABLE, Search, Settings, Statement, UNIQUE, index_name,
};

const KEY_MAX: i32 = 7;
const PARENT_TABLE: &str =
    "CREATE TABLE p (id INT PRIMARY KEY, u INT, k INT, v INT, UNIQUE KEY u (u), KEY k (k))";
/// The referenced column and the actions of the child table's foreign key.
const FOREIGN_KEYS: [(usize, &str); 4] = [
    (ID, ""),
    (ID, " ON DELETE CASCADE ON UPDATE CASCADE"),
    (ID, " ON DELETE SET NULL ON UPDATE SET NULL"),
    (UNIQUE, " ON DELETE CASCADE ON UPDATE CASCADE"),
];

/// Returns the schedule of a seed.
pub fn generate(seed: u64) -> Plan {
    let mut generator =
        Generator { rng: StdRng::seed_from_u64(seed), referenced: None, session: 0, locks_gaps: true };
    let mut schema = vec![PARENT_TABLE.to_owned()];
    if generator.chance(45) {
        let (column, actions) = generator.pick(&FOREIGN_KEYS);
        generator.referenced = Some(column);
        schema.push(format!(
            "CREATE TABLE c (id INT PRIMARY KEY, u INT, k INT, v INT, KEY k (k), \
             FOREIGN KEY (k) REFERENCES p ({}){actions})",
            COLUMNS[column]
        ));
    }
    let rows = generator.initial_rows();
    let common = generator.isolation();
    let mut sessions = Vec::new();
    for _ in 0..generator.pick(&[2, 2, 3, 3, 4]) {
        let isolation = if generator.chance(75) { common } else { generator.isolation() };
        sessions.push(Settings { isolation, autocommit: generator.chance(80) });
    }
    let statements = generator.statements(&sessions);
    let tables: &[&str] = if schema.len() == 1 { &[PARENT] } else { &[PARENT, CHILD] };
    Plan { mix: Mix::Rows, tables, schema, rows, sessions, statements }
}

struct Generator {
    rng: StdRng,
    /// The parent's column that the child table refers to, if there is a child table.
    referenced: Option<usize>,
    /// The session of the statement being generated.
    session: usize,
    /// Whether that session's isolation level locks gaps.
    locks_gaps: bool,
}

/// The clauses of a statement that scans one index.
struct Scan {
    search: Search,
    /// The table with its index hint.
    source: String,
    /// `WHERE`, `ORDER BY` and `LIMIT`, each with a leading space.
    clauses: String,
}

/// The scans that may have `ORDER BY` and `LIMIT`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Ordering {
    Any,
    /// Range scans only. In UPDATE and DELETE, MySQL's statistics decide whether it sorts a full scan.
    OfRanges,
    Never,
}

fn literal(value: i32) -> String {
    if value == NULL { "NULL".to_owned() } else { value.to_string() }
}

impl Generator {
    fn chance(&mut self, percent: u32) -> bool {
        self.rng.random_ratio(percent, 100)
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.rng.random_range(0..choices.len())]
    }

    fn key(&mut self) -> i32 {
        self.rng.random_range(1..=KEY_MAX)
    }

    fn value(&mut self, column: usize) -> i32 {
        if column != ID && self.chance(12) { NULL } else { self.key() }
    }

    fn isolation(&mut self) -> &'static str {
        match self.rng.random_range(0..100) {
            0..48 => REPEATABLE_READ,
            48..74 => READ_COMMITTED,
            74..94 => SERIALIZABLE,
            _ => READ_UNCOMMITTED,
        }
    }

    fn table(&mut self) -> &'static str {
        if self.referenced.is_some() && self.chance(50) { CHILD } else { PARENT }
    }

    fn row_values(&mut self, keys: [i32; 3]) -> String {
        format!("({}, {})", keys.map(literal).join(", "), self.pick(&[0, 1, 2]))
    }

    fn distinct_keys(&mut self, count: usize) -> Vec<i32> {
        let mut keys: Vec<i32> = (1..=KEY_MAX).collect();
        keys.shuffle(&mut self.rng);
        keys.truncate(count);
        keys
    }

    fn initial_rows(&mut self) -> Vec<InitialRow> {
        let mut rows = Vec::new();
        let parents: usize = self.rng.random_range(2..=5);
        for (id, unique) in self.distinct_keys(parents).into_iter().zip(self.distinct_keys(parents)) {
            let keys = [id, if self.chance(12) { NULL } else { unique }, self.value(NON_UNIQUE)];
            rows.push(InitialRow { table: PARENT, keys, values: self.row_values(keys) });
        }
        if let Some(referenced) = self.referenced {
            let children: usize = self.rng.random_range(1..=4);
            for id in self.distinct_keys(children) {
                let keys = [id, 0, rows[self.rng.random_range(0..parents)].keys[referenced]];
                rows.push(InitialRow { table: CHILD, keys, values: self.row_values(keys) });
            }
        }
        rows.sort_by_key(|row| (row.table == CHILD, row.keys));
        rows
    }

    fn statements(&mut self, sessions: &[Settings]) -> Vec<Statement> {
        // The first session always uses transactions, so that there is something to wait for.
        let uses_begin: Vec<bool> = (0..sessions.len())
            .map(|index| sessions[index].autocommit && (index == 0 || self.chance(65)))
            .collect();
        let mut is_open = vec![false; sessions.len()];
        let mut has_savepoint = vec![false; sessions.len()];
        let mut statements = Vec::new();
        for _ in 0..self.rng.random_range(6..=18_usize) {
            let session = self.rng.random_range(0..sessions.len());
            self.session = session;
            self.locks_gaps = sessions[session].locks_gaps();
            if is_open[session] && self.chance(18) {
                let sql = self.pick(&["COMMIT", "COMMIT", "ROLLBACK"]);
                statements.push(Statement::new(session, Kind::End, sql));
                is_open[session] = false;
                has_savepoint[session] = false;
                continue;
            }
            if !is_open[session] && uses_begin[session] {
                let sql =
                    if self.chance(15) { "START TRANSACTION WITH CONSISTENT SNAPSHOT" } else { "BEGIN" };
                statements.push(Statement::new(session, Kind::Begin, sql));
            }
            is_open[session] = uses_begin[session] || !sessions[session].autocommit;
            if has_savepoint[session] && self.chance(40) {
                statements.push(Statement::new(session, Kind::Savepoint, "ROLLBACK TO s"));
                continue;
            }
            if is_open[session] && self.chance(7) {
                statements.push(Statement::new(session, Kind::Savepoint, "SAVEPOINT s"));
                has_savepoint[session] = true;
            }
            statements.push(self.statement());
        }
        statements
    }

    fn statement(&mut self) -> Statement {
        let table = self.table();
        match (self.rng.random_range(0..100), self.referenced) {
            (0..14, _) => self.select(table, false),
            (14..34, _) => self.select(table, true),
            (34..58, _) => self.insert(table),
            (58..68, _) => self.delete(table),
            (68..72, _) => self.insert_select(table),
            (72..80, Some(referenced)) => self.join(table, referenced),
            _ => self.update(table),
        }
    }

    /// Generates a scan of `table` that does not use the index of `excluded`.
    fn scan(&mut self, table: &'static str, excluded: Option<usize>, ordering: Ordering) -> Scan {
        let mut column = self.pick(&[ID, ID, ID, UNIQUE, NON_UNIQUE, NON_UNIQUE]);
        let is_indexed = table == PARENT || column != UNIQUE;
        if !is_indexed {
            column = ID;
        }
        let is_full_scan = excluded == Some(column) || self.chance(12);
        if is_full_scan {
            column = ID;
        }
        let name = format!("{table}.{}", COLUMNS[column]);
        let mut conditions = Vec::new();
        let mut ranges = vec![(i32::MIN, i32::MAX)];
        let mut is_range = true;
        if !is_full_scan {
            let (condition, bounds) = self.condition(column);
            conditions.push(format!("{name} {condition}"));
            is_range = !["=", "I"].iter().any(|start| condition.starts_with(start));
            ranges = bounds;
        }
        if self.chance(if is_full_scan { 60 } else { 20 }) {
            conditions.push(format!("{table}.v {} {}", self.pick(&["=", "<>"]), self.pick(&[0, 1, 2])));
        }
        let mut clauses = Vec::new();
        if !conditions.is_empty() {
            clauses.push(format!(" WHERE {}", conditions.join(" AND ")));
        }
        let may_order = ordering == Ordering::Any || (ordering == Ordering::OfRanges && !is_full_scan);
        let is_ordered = may_order && (is_range || column == NON_UNIQUE) && self.chance(35);
        let is_descending = is_ordered && is_range && self.chance(40);
        let has_limit = is_ordered && (!is_descending || self.chance(70));
        if is_ordered {
            let direction = if is_descending { " DESC" } else { "" };
            let tie = if column == NON_UNIQUE { format!(", {table}.id{direction}") } else { String::new() };
            clauses.push(format!(" ORDER BY {name}{direction}{tie}"));
        }
        if has_limit {
            clauses.push(format!(" LIMIT {}", self.pick(&[1, 1, 2])));
        }
        Scan {
            search: Search { table, column, ranges, is_range, is_descending, has_limit },
            source: format!("{table} FORCE INDEX ({})", index_name(column)),
            clauses: clauses.concat(),
        }
    }

    /// Returns a condition without its column, and the ranges that satisfy it.
    fn condition(&mut self, column: usize) -> (String, Vec<(i32, i32)>) {
        let key = self.key();
        let mut pair = self.distinct_keys(2);
        pair.sort_unstable();
        let low = pair[0];
        let high = pair[1];
        match self.rng.random_range(0..100) {
            0..10 => (format!("IN ({low}, {high})"), vec![(low, low), (high, high)]),
            10..24 => (format!("BETWEEN {low} AND {high}"), vec![(low, high)]),
            24..30 => (format!("> {key}"), vec![(key + 1, i32::MAX)]),
            30..36 => (format!(">= {key}"), vec![(key, i32::MAX)]),
            36..42 => (format!("< {key}"), vec![(0, key - 1)]),
            42..48 => (format!("<= {key}"), vec![(0, key)]),
            48..52 if column != ID => ("IS NULL".to_owned(), vec![(NULL, NULL)]),
            _ => (format!("= {key}"), vec![(key, key)]),
        }
    }

    fn searching(&self, kind: Kind, sql: String, search: Search) -> Statement {
        Statement { search: Some(search), ..Statement::new(self.session, kind, sql) }
    }

    fn lock_clause(&mut self, tables: &str) -> (Kind, String) {
        let (kind, wait) = match self.rng.random_range(0..100) {
            0..15 => (Kind::NoWait, " NOWAIT"),
            15..30 => (Kind::SkipLocked, " SKIP LOCKED"),
            _ => (Kind::Locking, ""),
        };
        (kind, format!(" FOR {}{tables}{wait}", self.pick(&["UPDATE", "SHARE"])))
    }

    fn select(&mut self, table: &'static str, is_locking: bool) -> Statement {
        let Scan { search, source, clauses } = self.scan(table, None, Ordering::Any);
        // For any other condition, MySQL may scan the whole of a small covering index.
        let may_cover = search.column != ID && !search.is_range && search.ranges.len() == 1;
        let columns = match self.rng.random_range(0..100) {
            0..20 | 30..50 if may_cover => format!("id, {}", COLUMNS[search.column]),
            20..30 if !clauses.contains("ORDER BY") => "COUNT(*), SUM(v)".to_owned(),
            _ => "*".to_owned(),
        };
        // Under READ COMMITTED, MySQL unlocks the rows that OFFSET skips, and Rutile does not.
        let may_skip = search.has_limit && (self.locks_gaps || !is_locking);
        let offset = if may_skip && self.chance(15) { " OFFSET 1" } else { "" };
        let (kind, lock) = if is_locking { self.lock_clause("") } else { (Kind::PlainRead, String::new()) };
        self.searching(kind, format!("SELECT {columns} FROM {source}{clauses}{offset}{lock}"), search)
    }

    /// Returns an assignment, and the index entry that it inserts if the entry is known.
    fn assignment(&mut self, table: &'static str) -> (String, Option<(&'static str, usize, i32)>) {
        let column = self.pick(&[ID, if table == PARENT { UNIQUE } else { NON_UNIQUE }, NON_UNIQUE]);
        let name = COLUMNS[column];
        let value = self.value(column);
        match self.rng.random_range(0..100) {
            0..35 => (format!("v = v * 2 + {}", self.session + 1), None),
            35..55 => (format!("v = {}", self.pick(&[0, 1, 2])), None),
            55..65 => (format!("{name} = {name} + {}", self.pick(&[1, 2])), None),
            _ => (format!("{name} = {}", literal(value)), Some((table, column, value))),
        }
    }

    fn update(&mut self, table: &'static str) -> Statement {
        let Scan { search, source, clauses } = self.scan(table, None, Ordering::OfRanges);
        let (assignment, entry) = self.assignment(table);
        // MySQL 9.7 keeps the cascaded changes of a row that IGNORE skips, which violates the foreign key.
        let may_cascade =
            table == PARENT && self.referenced.is_some_and(|column| assignment.starts_with(COLUMNS[column]));
        let ignore =
            if !may_cascade && !assignment.starts_with('v') && self.chance(15) { " IGNORE" } else { "" };
        let sql = format!("UPDATE{ignore} {source} SET {assignment}{clauses}");
        Statement { entries: entry.into_iter().collect(), ..self.searching(Kind::Locking, sql, search) }
    }

    fn delete(&mut self, table: &'static str) -> Statement {
        let Scan { search, clauses, .. } = self.scan(table, None, Ordering::OfRanges);
        // A single-table DELETE does not accept FORCE INDEX.
        let sql = format!("DELETE /*+ INDEX({table} {}) */ FROM {table}{clauses}", index_name(search.column));
        self.searching(Kind::Locking, sql, search)
    }

    fn insert(&mut self, table: &'static str) -> Statement {
        let mut rows = Vec::new();
        let mut entries = Vec::<(&str, usize, i32)>::new();
        for _ in 0..self.pick(&[1, 1, 1, 2]) {
            let keys = [ID, UNIQUE, NON_UNIQUE].map(|column| self.value(column));
            entries.extend(keys.into_iter().enumerate().map(|(column, value)| (table, column, value)));
            rows.push(self.row_values(keys));
        }
        let mut overwrites: Vec<i32> =
            entries.iter().filter(|entry| entry.1 == UNIQUE).map(|entry| entry.2).collect();
        let target = format!("INTO {table} VALUES {}", rows.join(", "));
        let sql = match self.rng.random_range(0..100) {
            choice @ 0..65 => {
                overwrites.clear();
                format!("INSERT{} {target}", if choice < 50 { "" } else { " IGNORE" })
            }
            // MySQL 9.7 keeps the children of a replaced row, and 8.4 does not.
            65..80 if table != PARENT || self.referenced.is_none() => format!("REPLACE {target}"),
            _ => {
                let (assignment, _) = self.assignment(table);
                if !assignment.starts_with('v') {
                    entries.clear();
                }
                format!("INSERT {target} ON DUPLICATE KEY UPDATE {assignment}")
            }
        };
        Statement { entries, overwrites, ..Statement::new(self.session, Kind::Locking, sql) }
    }

    fn insert_select(&mut self, table: &'static str) -> Statement {
        let Scan { search, source, clauses } = self.scan(PARENT, None, Ordering::Any);
        let verb = self.pick(&["INSERT", "INSERT", "INSERT IGNORE"]);
        let shift = self.pick(&[1, 2, KEY_MAX]);
        let key = COLUMNS[self.referenced.unwrap_or(NON_UNIQUE)];
        let sql = format!("{verb} INTO {table} SELECT id + {shift}, NULL, {key}, v FROM {source}{clauses}");
        self.searching(Kind::Locking, sql, search)
    }

    /// Generates a join that scans `outer` and looks up the other table's rows through the foreign key.
    fn join(&mut self, outer: &'static str, referenced: usize) -> Statement {
        let (inner, outer_column, inner_column) =
            if outer == PARENT { (CHILD, referenced, NON_UNIQUE) } else { (PARENT, NON_UNIQUE, referenced) };
        // A condition on the join column would let the optimizers narrow the lookups differently.
        let Scan { search, source, clauses } = self.scan(outer, Some(outer_column), Ordering::Never);
        let tables = format!(
            "{source} {} {inner} FORCE INDEX ({}) ON c.k = p.{}",
            self.pick(&["STRAIGHT_JOIN", "STRAIGHT_JOIN", "LEFT JOIN"]),
            index_name(inner_column),
            COLUMNS[referenced]
        );
        if self.chance(35) {
            return self.searching(
                Kind::Locking,
                format!("UPDATE {tables} SET c.v = p.v + 1{clauses}"),
                search,
            );
        }
        let locked = if self.chance(25) { format!(" OF {outer}") } else { String::new() };
        let (kind, lock) =
            if self.chance(75) { self.lock_clause(&locked) } else { (Kind::PlainRead, String::new()) };
        self.searching(kind, format!("SELECT p.id, p.v, c.id, c.v FROM {tables}{clauses}{lock}"), search)
    }
}
