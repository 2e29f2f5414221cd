//! Generated schedules before they are run: their statements, and what each statement searches and inserts.

/// The indexed columns of every table. Each index is named after its column, except for the primary key.
pub const COLUMNS: [&str; 3] = ["id", "u", "k"];
/// The position of the primary key in [`COLUMNS`].
pub const ID: usize = 0;
/// The position of the unique column in [`COLUMNS`].
pub const UNIQUE: usize = 1;
/// The position of the non-unique column in [`COLUMNS`]. It is the foreign key of the child table.
pub const NON_UNIQUE: usize = 2;
/// Represents NULL, which sorts before all values.
pub const NULL: i32 = -1;

pub const PARENT: &str = "p";
pub const CHILD: &str = "c";

pub const READ_UNCOMMITTED: &str = "READ-UNCOMMITTED";
pub const READ_COMMITTED: &str = "READ-COMMITTED";
pub const REPEATABLE_READ: &str = "REPEATABLE-READ";
pub const SERIALIZABLE: &str = "SERIALIZABLE";

/// Returns the name of a column's index.
pub fn index_name(column: usize) -> &'static str {
    if column == ID { "PRIMARY" } else { COLUMNS[column] }
}

/// The part of an index that a statement scans.
#[derive(Debug, Clone)]
pub struct Search {
    pub table: &'static str,
    pub column: usize,
    /// Inclusive bounds, in ascending order.
    pub ranges: Vec<(i32, i32)>,
    /// False for equality conditions.
    pub is_range: bool,
    pub is_descending: bool,
    pub has_limit: bool,
}

impl Search {
    pub fn contains(&self, value: i32) -> bool {
        self.ranges.iter().any(|(low, high)| (*low..=*high).contains(&value))
    }

    pub fn is_full_scan(&self) -> bool {
        self.ranges == [(i32::MIN, i32::MAX)]
    }
}

/// The effect of a statement on the locks of its transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Begin,
    End,
    Savepoint,
    PlainRead,
    /// A write, or a locking read that waits.
    Locking,
    NoWait,
    SkipLocked,
    /// A statement in a schedule of metadata locks, whose row locks are not analyzed.
    Unclassified,
}

#[derive(Debug, Clone)]
pub struct Statement {
    pub session: usize,
    pub sql: String,
    pub kind: Kind,
    pub search: Option<Search>,
    /// The table, column and value of the index entries that the statement may insert. An index is either
    /// listed completely or not at all.
    pub entries: Vec<(&'static str, usize, i32)>,
    /// The values of the unique column whose duplicates the statement replaces or updates.
    pub overwrites: Vec<i32>,
}

impl Statement {
    pub fn new(session: usize, kind: Kind, sql: impl Into<String>) -> Statement {
        Statement {
            session,
            sql: sql.into(),
            kind,
            search: None,
            entries: Vec::new(),
            overwrites: Vec::new(),
        }
    }
}

/// The settings of a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Settings {
    pub isolation: &'static str,
    pub autocommit: bool,
}

impl Settings {
    pub fn locks_gaps(self) -> bool {
        [REPEATABLE_READ, SERIALIZABLE].contains(&self.isolation)
    }

    /// Returns the statement that applies the settings to a new session, if it needs one.
    pub fn sql(self) -> Option<String> {
        let isolation = format!("SET transaction_isolation = '{}'", self.isolation);
        match (self.isolation == REPEATABLE_READ, self.autocommit) {
            (true, true) => None,
            (true, false) => Some("SET autocommit = 0".to_owned()),
            (false, true) => Some(isolation),
            (false, false) => Some(format!("{isolation}, autocommit = 0")),
        }
    }
}

/// An initial row.
#[derive(Debug, Clone)]
pub struct InitialRow {
    pub table: &'static str,
    /// The values of [`COLUMNS`].
    pub keys: [i32; 3],
    /// The whole row as SQL.
    pub values: String,
}

/// The statements that a generated schedule consists of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mix {
    /// Reads and writes through all kinds of indexes, which meet in row locks and range locks.
    Rows,
    /// Schema changes and table locks among simple transactions, which meet in metadata locks.
    Metadata,
}

/// A schedule without outcomes. The statements of a blocked session are postponed.
#[derive(Debug, Clone)]
pub struct Plan {
    pub mix: Mix,
    /// The tables that `schema` creates.
    pub tables: &'static [&'static str],
    pub schema: Vec<String>,
    pub rows: Vec<InitialRow>,
    pub sessions: Vec<Settings>,
    pub statements: Vec<Statement>,
}

impl Plan {
    /// Returns the statements that insert the initial rows.
    pub fn inserts(&self) -> Vec<String> {
        let mut inserts = Vec::new();
        for table in self.tables {
            let rows = self.rows.iter().filter(|row| row.table == *table);
            let values: Vec<&str> = rows.map(|row| row.values.as_str()).collect();
            if !values.is_empty() {
                inserts.push(format!("INSERT INTO {table} VALUES {}", values.join(", ")));
            }
        }
        inserts
    }

    /// Returns the queries that read the final tables through each index.
    pub fn final_reads(&self) -> Vec<String> {
        let mut reads = vec!["SELECT id, u FROM p FORCE INDEX (u) WHERE u >= 0".to_owned()];
        for table in self.tables {
            reads.push(format!("SELECT id, k FROM {table} FORCE INDEX (k) WHERE k >= 0"));
            reads.push(format!("SELECT * FROM {table}"));
        }
        reads
    }

    /// Returns the plans that are one step simpler. The plans that lack a whole session come first.
    pub fn simplifications(&self) -> Vec<Plan> {
        let mut plans = Vec::new();
        let mut add = |change: &dyn Fn(&mut Plan)| {
            let mut plan = self.clone();
            change(&mut plan);
            plans.push(plan);
        };
        for session in 0..self.sessions.len() {
            if self.statements.iter().filter(|statement| statement.session == session).count() > 1 {
                add(&|plan| plan.statements.retain(|statement| statement.session != session));
            }
        }
        for index in (0..self.statements.len()).rev() {
            add(&|plan| drop(plan.statements.remove(index)));
        }
        for index in (0..self.rows.len()).rev().filter(|_| self.mix == Mix::Rows) {
            add(&|plan| drop(plan.rows.remove(index)));
        }
        for (index, settings) in self.sessions.iter().enumerate() {
            if settings.isolation != REPEATABLE_READ {
                add(&|plan| plan.sessions[index].isolation = REPEATABLE_READ);
            }
        }
        plans
    }
}
