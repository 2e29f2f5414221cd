//! Random schedules of metadata locks. All tables have the same columns, so any statement fits any name.

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use super::{Effect, INSERTED_ID_MIN};
use crate::schedules::plan::{
    InitialRow, Kind, Mix, Plan, READ_COMMITTED, REPEATABLE_READ, Settings, Statement,
};

const COLUMNS: &str = "id INT PRIMARY KEY, v INT, k INT";

/// Returns the schedule of a seed.
pub fn generate(seed: u64) -> Plan {
    let mut generator =
        Generator { rng: StdRng::seed_from_u64(seed), used: Vec::new(), free: vec!["w"], serial: 0 };
    let mut tables: &'static [&'static str] = &["t", "u"];
    let mut foreign_key = String::new();
    if generator.chance(40) {
        tables = &["p", "c", "t"];
        let actions = generator.pick(&["", " ON DELETE CASCADE", " ON DELETE SET NULL ON UPDATE CASCADE"]);
        foreign_key = format!(", FOREIGN KEY (k) REFERENCES p (id){actions}");
    }
    generator.used = tables.to_vec();
    let mut schema = Vec::new();
    let mut rows = Vec::new();
    for (position, &table) in (0..).zip(tables) {
        schema.push(format!(
            "CREATE TABLE {table} ({COLUMNS}{})",
            if table == "c" { &foreign_key } else { "" }
        ));
        // The values of `v` tell the tables apart after a rename.
        let row =
            |id| InitialRow { table, keys: [id; 3], values: format!("({id}, {}, {id})", position * 100) };
        rows.extend((1..=3).map(row));
    }
    let mut sessions = Vec::new();
    for _ in 0..generator.pick(&[2, 3, 3, 4, 4]) {
        let isolation = if generator.chance(65) { REPEATABLE_READ } else { READ_COMMITTED };
        sessions.push(Settings { isolation, autocommit: generator.chance(88) });
    }
    let mut states: Vec<Session> = sessions.iter().map(|_| Session::default()).collect();
    let mut statements = Vec::new();
    for _ in 0..generator.rng.random_range(7..=14_usize) {
        let session = generator.rng.random_range(0..sessions.len());
        // The first session mostly runs transactions, so that there is something to wait for.
        let texts = generator.next(&mut states[session], if session == 0 { 85 } else { 25 });
        texts.iter().for_each(|sql| generator.track(sql));
        statements.extend(texts.into_iter().map(|sql| Statement::new(session, Kind::Unclassified, sql)));
    }
    Plan { mix: Mix::Metadata, tables, schema, rows, sessions, statements }
}

/// The locks that a session holds if its statements succeed.
#[derive(Default)]
struct Session {
    is_in_transaction: bool,
    has_savepoint: bool,
    locked_tables: Vec<&'static str>,
    /// The statements that release its other locks.
    releases: Vec<String>,
    handler: Option<&'static str>,
    /// Whether the session takes the backup lock instead of table locks. In MySQL 9.7, releasing table locks
    /// also releases the backup lock.
    takes_backup_lock: Option<bool>,
}

struct Generator {
    rng: StdRng,
    /// The names that have a table if all statements so far succeed in their order, and the other names.
    used: Vec<&'static str>,
    free: Vec<&'static str>,
    /// Makes ids and names unique.
    serial: u32,
}

impl Generator {
    fn chance(&mut self, percent: u32) -> bool {
        self.rng.random_ratio(percent, 100)
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.rng.random_range(0..choices.len())]
    }

    /// Returns two different names, of which the first is usually one of `preferred`.
    fn names(&mut self, preferred: &[&'static str]) -> (&'static str, &'static str) {
        let mut names = match self.rng.random_range(0..100) {
            0..6 => self.free.clone(),
            6..88 if !preferred.is_empty() => preferred.to_vec(),
            _ => self.used.clone(),
        };
        names.shuffle(&mut self.rng);
        self.used.shuffle(&mut self.rng);
        names.extend(self.used.iter().chain(&self.free));
        (names[0], *names.iter().find(|name| **name != names[0]).expect("there are three names"))
    }

    /// Notes the names that a statement takes and frees.
    fn track(&mut self, sql: &str) {
        let created = sql.strip_prefix("CREATE TABLE ").and_then(|rest| rest.split(' ').next());
        let mut changes: Vec<(&str, bool)> = created.map(|name| (name, true)).into_iter().collect();
        match Effect::of(sql) {
            Effect::Rename(pairs) => {
                changes.extend(pairs.into_iter().flat_map(|(from, to)| [(from, false), (to, true)]))
            }
            Effect::Destroy(names) if sql.starts_with("DROP") => {
                changes.extend(names.into_iter().map(|name| (name, false)))
            }
            _ => {}
        }
        for (name, is_used) in changes {
            let (from, to) =
                if is_used { (&mut self.free, &mut self.used) } else { (&mut self.used, &mut self.free) };
            if let Some(position) = from.iter().position(|other| *other == name) {
                to.push(from.remove(position));
            }
        }
    }

    /// Returns the next statements of a session.
    fn next(&mut self, session: &mut Session, begin_percent: u32) -> Vec<String> {
        self.serial += 1;
        if !session.locked_tables.is_empty() && self.chance(35) {
            session.locked_tables.clear();
            return vec!["UNLOCK TABLES".to_owned()];
        }
        if self.chance(35)
            && let Some(release) = session.releases.pop()
        {
            return vec![release];
        }
        if self.chance(45)
            && let Some(table) = session.handler
        {
            if self.chance(55) {
                return vec![format!("HANDLER {table} READ `PRIMARY` FIRST")];
            }
            session.handler = None;
            return vec![format!("HANDLER {table} CLOSE")];
        }
        let (table, other) = self.names(&session.locked_tables);
        if !session.locked_tables.is_empty() && self.chance(85) {
            return vec![if self.chance(60) { self.dml(table, other) } else { self.ddl(table, other) }];
        }
        if session.is_in_transaction {
            match self.rng.random_range(0..100) {
                0..14 => {
                    session.is_in_transaction = false;
                    return vec![self.pick(&["COMMIT", "COMMIT", "ROLLBACK"]).to_owned()];
                }
                14..40 if session.has_savepoint => return vec!["ROLLBACK TO s".to_owned()],
                14..92 => return vec![self.dml(table, other)],
                _ => session.is_in_transaction = false,
            }
        } else if self.chance(begin_percent) {
            session.is_in_transaction = true;
            session.has_savepoint = self.chance(15);
            session.locked_tables.clear();
            let savepoint = session.has_savepoint.then(|| "SAVEPOINT s".to_owned());
            return ["BEGIN".to_owned()]
                .into_iter()
                .chain(savepoint)
                .chain([self.dml(table, other)])
                .collect();
        }
        vec![match self.rng.random_range(0..100) {
            0..24 => self.dml(table, other),
            24..64 => self.ddl(table, other),
            _ => self.lock(session, table, other),
        }]
    }

    /// Generates a statement that locks at most single rows. No inserted row refers to the row that can be
    /// deleted.
    fn dml(&mut self, table: &str, other: &str) -> String {
        let key = self.pick(&[1, 2]);
        let id = INSERTED_ID_MIN + self.serial;
        match self.rng.random_range(0..100) {
            0..26 => format!("SELECT * FROM {table}"),
            26..32 => format!("SELECT COUNT(*) FROM {table}, {other}"),
            32..36 => format!("SELECT id, v FROM {table} WHERE id = {key} FOR SHARE"),
            36..42 => format!("SELECT id, v FROM {table} WHERE id = {key} FOR UPDATE"),
            42..74 => format!("INSERT INTO {table} (id, v, k) VALUES ({id}, 0, {key})"),
            74..80 => {
                format!("INSERT INTO {table} (id, v, k) SELECT {id}, v, id FROM {other} WHERE id = {key}")
            }
            80..94 => format!("UPDATE {table} SET v = v + 1 WHERE id = {key}"),
            _ => format!("DELETE FROM {table} WHERE id = 3"),
        }
    }

    fn ddl(&mut self, table: &'static str, other: &'static str) -> String {
        let serial = self.serial;
        let target = self.free.iter().copied().find(|name| ![table, other].contains(name)).unwrap_or(other);
        match self.rng.random_range(0..100) {
            0..12 => format!("RENAME TABLE {table} TO {target}"),
            12..24 => format!("RENAME TABLE {table} TO {target}, {other} TO {table}"),
            24..36 => format!("RENAME TABLE {table} TO {target}, {other} TO {table}, {target} TO {other}"),
            36..40 => format!("ALTER TABLE {table} RENAME TO {target}"),
            40..47 => format!("DROP TABLE {table}"),
            47..50 => format!("DROP TABLE IF EXISTS {table}, {other}"),
            50..58 => format!("TRUNCATE TABLE {table}"),
            58..61 => format!("CREATE TABLE {}{table} ({COLUMNS})", self.pick(&["", "IF NOT EXISTS "])),
            61..64 => format!("CREATE TABLE {target} LIKE {table}"),
            64..67 => format!(
                "CREATE TABLE {target} ({COLUMNS}) AS SELECT id, v, k FROM {table} WHERE id = {}",
                self.pick(&[1, 2])
            ),
            67..71 => format!("CREATE TABLE {target} ({COLUMNS}, FOREIGN KEY (k) REFERENCES {table} (id))"),
            71..76 => {
                format!("CREATE TRIGGER g{serial} BEFORE INSERT ON {table} FOR EACH ROW SET NEW.v = {serial}")
            }
            76..84 => format!("ALTER TABLE {table} ADD x{serial} INT DEFAULT {serial}"),
            84..91 => format!("ALTER TABLE {table} ADD INDEX v (v)"),
            91..96 => format!("ALTER TABLE {table} MODIFY v BIGINT"),
            _ => format!(
                "ALTER TABLE {table} ADD CONSTRAINT f{serial} FOREIGN KEY (k) REFERENCES {other} (id)"
            ),
        }
    }

    fn lock(&mut self, session: &mut Session, table: &'static str, other: &'static str) -> String {
        let modes = ["READ", "READ", "READ LOCAL", "WRITE", "WRITE", "WRITE"];
        let mode = self.pick(&modes);
        let other_mode = self.pick(&modes);
        let mut choice: u32 = self.rng.random_range(0..100);
        if *session.takes_backup_lock.get_or_insert((76..87).contains(&choice)) {
            choice = 76;
        } else if (76..87).contains(&choice) {
            choice = 0;
        }
        match choice {
            0..34 => {
                session.locked_tables = vec![table];
                format!("LOCK TABLES {table} {mode}")
            }
            34..52 => {
                session.locked_tables = vec![table, other];
                format!("LOCK TABLES {table} {mode}, {other} {other_mode}")
            }
            52..58 => {
                session.locked_tables = vec![table];
                format!("FLUSH TABLES {table} WITH READ LOCK")
            }
            58..76 => {
                session.releases.push("UNLOCK TABLES".to_owned());
                "FLUSH TABLES WITH READ LOCK".to_owned()
            }
            76..87 => {
                session.releases.push("UNLOCK INSTANCE".to_owned());
                "LOCK INSTANCE FOR BACKUP".to_owned()
            }
            _ => {
                session.handler = Some(table);
                format!("HANDLER {table} OPEN")
            }
        }
    }
}
