//! The schema changes of the enumerations.
//!
//! The list is derived from exhaustive matches on the syntax tree. A new kind of statement or of
//! `ALTER TABLE` action does not compile until it has examples here, or is declared to need none.

use std::fmt;

use rutile_parser::ast::{
    AlterAction as A, IndexDef, KeyKind, PartitionAction as P, RecycleBin, Statement as S, TableConstraint,
    TableOption as O,
};
use rutile_parser::{ParseOptions, parse_one};

use super::clients::first_deleted_parent;
use super::tables::Shape::{self, Empty, Hash, Large, Plain, Range, RangeWithoutKey, Related};
use super::tables::{INITIAL_N, LASTING_PARENT, LOADED_ROWS};

/// A statement that changes a definition or a table's IDs.
pub struct Change {
    pub shape: Shape,
    /// Statements that run before the case begins.
    pub setup: &'static str,
    pub sql: String,
    /// Whether rows leave `t`, for another table or for the recycle bin.
    pub moves_rows: bool,
    /// The statement that brings those rows back from the recycle bin.
    pub recovery: Option<&'static str>,
    /// Whether the change makes `tag` unique, a column in which clients write duplicates.
    pub makes_tag_unique: bool,
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {:.100}", self.shape, self.sql)
    }
}

impl Change {
    fn after(self, setup: &'static str) -> Change {
        Change { setup, ..self }
    }

    fn moving_rows(self) -> Change {
        Change { moves_rows: true, ..self }
    }

    fn recovered_by(self, recovery: &'static str) -> Change {
        Change { recovery: Some(recovery), ..self.moving_rows() }
    }

    fn making_tag_unique(self) -> Change {
        Change { makes_tag_unique: true, ..self }
    }
}

fn statement(shape: Shape, sql: &str) -> Change {
    Change {
        shape,
        setup: "",
        sql: sql.to_owned(),
        moves_rows: false,
        recovery: None,
        makes_tag_unique: false,
    }
}

fn alter(shape: Shape, actions: &str) -> Change {
    statement(shape, &format!("ALTER TABLE t {actions}"))
}

/// Returns a bulk load whose first row has a parent that clients delete.
fn load_values() -> Change {
    let row = |id: i64| {
        let parent = if id == *LOADED_ROWS.start() { first_deleted_parent() } else { LASTING_PARENT };
        format!("({id}, {INITIAL_N}, {parent}, {id})")
    };
    let rows: Vec<String> = LOADED_ROWS.map(row).collect();
    statement(Empty, &format!("INSERT INTO t (id, n, p, code) VALUES {}", rows.join(",")))
}

fn load_query(shape: Shape) -> Change {
    let sql = format!(
        "INSERT INTO t (id, n, p, code) WITH RECURSIVE r (i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM r WHERE i < 164) \
         SELECT id, {INITIAL_N}, {LASTING_PARENT}, id FROM (SELECT {} + a.i * 165 + b.i AS id FROM r a, r b WHERE a.i < 100) ids",
        LOADED_ROWS.start()
    );
    statement(shape, &sql)
}

fn parse(change: &Change) -> S {
    parse_one(change.sql.as_bytes(), ParseOptions::default()).expect("a valid statement").statement
}

fn actions(change: &Change) -> Vec<A> {
    match parse(change) {
        S::AlterTable(alter) => alter.actions,
        _ => Vec::new(),
    }
}

/// Returns the examples of all arms. The patterns must be exhaustive for `$node`, and one of the nodes that
/// `$nodes` finds in an example must match the pattern of its arm.
macro_rules! examples {
    ($node:ty, $nodes:expr, { $($pattern:pat => [$($example:expr),* $(,)?],)* }) => {{
        let arm_of = |node: &$node| match node {
            $($pattern => stringify!($pattern),)*
        };
        let arms: Vec<(&str, Vec<Change>)> = vec![$((stringify!($pattern), vec![$($example),*]),)*];
        let mut all = Vec::new();
        for (arm, examples) in arms {
            for example in examples {
                assert!($nodes(&example).iter().any(|node| arm_of(node) == arm), "{example} is not {arm}");
                all.push(example);
            }
        }
        all
    }};
}

/// Returns all changes.
pub fn all() -> Vec<Change> {
    let mut changes = alterations();
    changes.extend(other_statements());
    changes
}

fn alterations() -> Vec<Change> {
    const CHECK: &str = "ALTER TABLE t ADD CONSTRAINT positive CHECK (n > 0)";
    const LAX_CHECK: &str = "ALTER TABLE t ADD CONSTRAINT positive CHECK (n > 0) NOT ENFORCED";
    const TIME: &str = "ALTER TABLE t ADD at DATETIME DEFAULT '2100-01-01'";
    const TTL: &str = "ALTER TABLE t ADD at DATETIME DEFAULT '2100-01-01', TTL = at + INTERVAL 1 DAY";
    const BY_Q: &str = "ADD CONSTRAINT by_q FOREIGN KEY (q) REFERENCES p (id) ON DELETE CASCADE";
    examples!(A, actions, {
        A::AddColumn { .. } => [
            alter(Related, "ADD added INT NOT NULL DEFAULT 7 FIRST"),
            alter(Related, "ADD added INT DEFAULT 7, ADD INDEX added (added)"),
            alter(Large, "ADD added INT AS (n + 1) STORED"),
            alter(Related, "ADD added INT AS (n + 1) VIRTUAL"),
        ],
        A::AddConstraint(TableConstraint::Index(IndexDef { kind: KeyKind::Primary, .. })) => [
            alter(Plain, "DROP PRIMARY KEY, ADD PRIMARY KEY (code, id)"),
            alter(RangeWithoutKey, "ADD PRIMARY KEY (id)"),
        ],
        A::AddConstraint(TableConstraint::Index(IndexDef { kind: KeyKind::Unique, .. })) => [
            alter(Related, "ADD UNIQUE tag (tag)").making_tag_unique(),
            alter(Large, "ADD UNIQUE tag (tag)").making_tag_unique(),
            alter(Range, "ADD UNIQUE wide (n, id)"),
        ],
        A::AddConstraint(TableConstraint::Index(IndexDef { kind: KeyKind::Plain, .. })) => [
            // This index replaces the implicit one of a foreign key.
            alter(Related, "ADD INDEX wide (p, n)"),
            alter(Large, "ADD INDEX n (n)"),
            alter(Empty, "ADD INDEX n (n)"),
            alter(Related, "ADD INDEX doubled ((n * 2))"),
        ],
        A::AddConstraint(TableConstraint::Index(IndexDef { kind: KeyKind::Fulltext, .. })) => [
            alter(Related, "ADD FULLTEXT words (note)"),
        ],
        A::AddConstraint(TableConstraint::Index(IndexDef { kind: KeyKind::Spatial, .. })) => [
            alter(Related, "ADD SPATIAL INDEX place (place)")
                .after("ALTER TABLE t ADD place POINT AS (POINT(n, id)) STORED NOT NULL SRID 0"),
        ],
        A::AddConstraint(TableConstraint::Index(IndexDef { kind: KeyKind::Vector, .. })) => [
            alter(Related, "ADD VECTOR INDEX v (v)")
                .after("ALTER TABLE t ADD v VECTOR(2) NOT NULL DEFAULT (STRING_TO_VECTOR('[1,2]'))"),
        ],
        A::AddConstraint(TableConstraint::ForeignKey { .. }) => [
            alter(Related, BY_Q),
            alter(Related, &format!("MODIFY note CHAR(9) DEFAULT 'a', {BY_Q}")),
            alter(Large, &format!("MODIFY extra SMALLINT, {BY_Q}")),
        ],
        A::AddConstraint(TableConstraint::Check { .. }) => [alter(Related, "ADD CHECK (n > 0)")],
        A::DropColumn(_) => [
            alter(Related, "DROP COLUMN code"),
            alter(Range, "DROP COLUMN code"),
            alter(Related, "DROP COLUMN state"),
            alter(Related, "DROP COLUMN extra, ADD COLUMN extra BIGINT DEFAULT 3"),
        ],
        A::DropIndex(_) => [
            alter(Related, "DROP INDEX extra"),
            alter(Related, "DROP INDEX code"),
            alter(Related, "DROP INDEX extra, ADD INDEX extra (n)"),
        ],
        A::DropPrimaryKey => [alter(Plain, "DROP PRIMARY KEY")],
        A::DropForeignKey(_) => [alter(Related, "DROP FOREIGN KEY by_p")],
        A::DropCheck(_) => [alter(Related, "DROP CHECK positive").after(CHECK)],
        A::DropConstraint(_) => [alter(Related, "DROP CONSTRAINT code")],
        A::AlterCheck { .. } => [alter(Related, "ALTER CHECK positive ENFORCED").after(LAX_CHECK)],
        A::ModifyColumn { .. } => [
            alter(Related, "MODIFY n BIGINT NOT NULL"),
            alter(Related, "MODIFY extra VARCHAR(20)"),
            alter(Large, "MODIFY extra VARCHAR(20)"),
            alter(RangeWithoutKey, "MODIFY extra VARCHAR(20)"),
        ],
        A::ChangeColumn { .. } => [alter(Related, "CHANGE extra spare SMALLINT")],
        A::RenameColumn { .. } => [alter(Related, "RENAME COLUMN extra TO spare")],
        A::RenameIndex { .. } => [alter(Related, "RENAME INDEX extra TO spare")],
        A::RenameTable(_) => [
            alter(Related, "RENAME TO renamed").moving_rows(),
            alter(Related, "MODIFY extra SMALLINT, RENAME TO renamed").moving_rows(),
            alter(Related, "DROP INDEX extra, RENAME TO renamed").moving_rows(),
        ],
        A::SetDefault { .. } => [alter(Related, "ALTER extra SET DEFAULT 5")],
        A::DropDefault(_) => [alter(Related, "ALTER tag DROP DEFAULT")],
        A::ColumnVisibility { .. } => [alter(Related, "ALTER extra SET INVISIBLE")],
        A::IndexVisibility { .. } => [alter(Related, "ALTER INDEX extra INVISIBLE")],
        A::ConvertCharset { .. } => [alter(Related, "CONVERT TO CHARACTER SET latin1")],
        A::Option(O::AutoIncrement(_) | O::AutoRandomBase(_)) => [
            alter(Related, "AUTO_INCREMENT = 900000"),
            alter(Related, "AUTO_INCREMENT = 1").after("ALTER TABLE t AUTO_INCREMENT = 900000"),
        ],
        A::Option(O::Ttl { .. } | O::TtlEnable(_) | O::TtlJobInterval(_)) => [
            alter(Plain, "TTL = at + INTERVAL 1 DAY").after(TIME),
        ],
        A::Option(O::RemoveTtl) => [alter(Plain, "REMOVE TTL").after(TTL)],
        A::Option(O::Engine(_) | O::Charset(_) | O::Collate(_) | O::Comment(_) | O::RowFormat(_) | O::Other { .. }) => [
            alter(Related, "COMMENT 'changed', DEFAULT CHARSET latin1"),
        ],
        A::OrderBy(_) | A::Keys { .. } | A::Force => [alter(Related, "FORCE")],
        // These clauses only qualify other actions, are ignored, or are refused.
        A::Algorithm(_) | A::Lock(_) | A::Validation(_) | A::Condition | A::TiFlashReplica | A::Tablespace => [],
        A::Partition(P::By(_)) => [alter(Range, "PARTITION BY HASH (id) PARTITIONS 2")],
        A::Partition(P::Remove) => [alter(RangeWithoutKey, "REMOVE PARTITIONING")],
        A::Partition(P::Add(_)) => [alter(Range, "ADD PARTITION (PARTITION p3 VALUES LESS THAN (4000))")],
        A::Partition(P::AddCount(_)) => [alter(Hash, "ADD PARTITION PARTITIONS 1")],
        A::Partition(P::Coalesce(_)) => [alter(Hash, "COALESCE PARTITION 1")],
        A::Partition(P::Drop(_)) => [
            alter(Range, "DROP PARTITION p0").recovered_by("FLASHBACK TABLE t PARTITION p0 TO recovered"),
        ],
        A::Partition(P::Truncate(_)) => [
            alter(RangeWithoutKey, "TRUNCATE PARTITION p0").recovered_by("FLASHBACK TABLE t PARTITION p0 TO recovered"),
        ],
        A::Partition(P::Reorganize(..)) => [
            alter(Range, "REORGANIZE PARTITION p0 INTO (PARTITION a VALUES LESS THAN (40), PARTITION b VALUES LESS THAN (1000))"),
            alter(RangeWithoutKey, "REORGANIZE PARTITION p0, p1 INTO (PARTITION a VALUES LESS THAN (2000))"),
        ],
        A::Partition(P::Exchange { .. }) => [
            alter(RangeWithoutKey, "EXCHANGE PARTITION p1 WITH TABLE other").moving_rows(),
            alter(Range, "EXCHANGE PARTITION p0 WITH TABLE other").after("DELETE FROM other").moving_rows(),
        ],
        // These actions change neither definitions nor rows.
        A::Partition(P::Rebuild(_) | P::Maintain(..) | P::Analyze(_) | P::Tablespace(_)) => [],
    })
}

fn other_statements() -> Vec<Change> {
    const DROPPED_CHILD: &str =
        "CREATE TABLE copy (id INT PRIMARY KEY, p INT, FOREIGN KEY (p) REFERENCES p (id) ON DELETE CASCADE);
        INSERT INTO copy SELECT id, p FROM t; DROP TABLE copy";
    const TRIGGER: &str = "CREATE TRIGGER marking BEFORE INSERT ON t FOR EACH ROW SET NEW.extra = 9";
    let statements = |change: &Change| [parse(change)];
    let mut changes = examples!(S, statements, {
        // See `alterations`.
        S::AlterTable(_) => [],
        // LOAD DATA reaches the same bulk load as INSERT.
        S::Insert(_) | S::LoadData(_) => [
            load_values(),
            load_query(Empty),
            load_query(Plain).after("ALTER TABLE t DROP PRIMARY KEY, DROP INDEX code, ADD INDEX (id); DELETE FROM t"),
        ],
        S::CreateIndex(_) => [statement(Hash, "CREATE INDEX n ON t (n)")],
        S::DropIndex(_) => [statement(Range, "DROP INDEX extra ON t")],
        S::CreateTable(_) => [
            statement(Related, "CREATE TABLE copy AS SELECT * FROM t"),
            statement(Related, "CREATE TABLE copy (t INT, FOREIGN KEY (t) REFERENCES t (id))"),
        ],
        S::CreateClone(_) => [statement(Related, "CREATE TABLE copy CLONE t")],
        S::DropTable(_) => [statement(Plain, "DROP TABLE t").recovered_by("FLASHBACK TABLE t TO recovered")],
        S::TruncateTable(_) => [statement(Plain, "TRUNCATE t").recovered_by("FLASHBACK TABLE t TO recovered")],
        S::RenameTable(_) => [statement(Related, "RENAME TABLE t TO renamed").moving_rows()],
        S::CreateTrigger(_) => [statement(Related, TRIGGER)],
        S::DropProgram { .. } => [statement(Related, "DROP TRIGGER marking").after(TRIGGER)],
        S::TableMaintenance { .. } => [statement(Related, "OPTIMIZE TABLE t")],
        S::DropDatabase(_) => [statement(Related, "DROP DATABASE d").recovered_by("FLASHBACK DATABASE d")],
        // See below.
        S::RecycleBin(_) => [],
        // These statements change the catalog, but not a table that has rows. RESTORE only creates tables, as
        // a clone does.
        S::CreateDatabase(_) | S::AlterDatabase(_) | S::CreateView(_) | S::DropView(_) | S::SpatialSystem(_)
        | S::CreateRoutine(_) | S::AlterRoutine { .. } | S::CreateEvent(_) | S::AlterEvent(_) | S::Backup(_) | S::Bind(_)
        | S::Binlog(_) | S::Replica(_) | S::ResourceGroup(_) | S::SetPassword(_) | S::CreateUser(_) | S::AlterUser(_)
        | S::DropUser { .. } | S::RenameUser(_) | S::CreateRole { .. } | S::DropRole { .. } | S::Grant(_) | S::Revoke(_)
        | S::GrantRoles { .. } | S::RevokeRoles { .. } | S::SetDefaultRole { .. } | S::ResetPersist { .. } => [],
        // These statements change no definition.
        S::Query(_) | S::Update(_) | S::Delete(_) | S::Handler(_) | S::Do(_) | S::Empty | S::Call(_) | S::Signal(_)
        | S::GetDiagnostics(_) | S::Begin(_) | S::Commit(_) | S::Rollback(_) | S::Savepoint(_) | S::RollbackTo(_)
        | S::ReleaseSavepoint(_) | S::Xa(_) | S::LockTables(_) | S::UnlockTables | S::LockInstance { .. } | S::Set(_)
        | S::SetTransaction(_) | S::Use(_) | S::Show(_) | S::Explain(_) | S::Describe { .. } | S::Help(_)
        | S::Prepare { .. } | S::Execute { .. } | S::Deallocate { .. } | S::Kill(_) | S::Flush { .. } | S::Analyze(_)
        | S::SplitTable(_) | S::Undo(_) | S::Admin(_) | S::Shutdown | S::RotateMasterKey | S::SetRole(_)
        | S::SetResourceGroup { .. } => [],
    });
    let bin_statements = |change: &Change| match parse(change) {
        S::RecycleBin(statement) => vec![*statement],
        _ => Vec::new(),
    };
    changes.extend(examples!(RecycleBin, bin_statements, {
        RecycleBin::Flashback { .. } => [statement(Related, "FLASHBACK TABLE copy").after(DROPPED_CHILD)],
        RecycleBin::Purge(_) => [statement(Related, "PURGE TABLE copy").after(DROPPED_CHILD)],
    }));
    changes
}
