//! The tables of a shop, with skewed values and with statistics that may not describe them.
//!
//! ```text
//! tenant <-- member <-- item <-- line --> product --> category
//! ```

use rand::RngExt;
use rand::rngs::StdRng;

use crate::plans::skewed;

/// The history of the tables `item` and `line`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    Analyzed,
    NeverAnalyzed,
    /// The last quarter of the rows, with new dates and a new batch, follows the analysis.
    Appended,
    /// After the analysis, a third of the rows get values that were rare.
    Skewed,
    Rebuilt,
    Temporary,
    /// Like `Appended`, in a transaction that stays open.
    Uncommitted,
}

impl State {
    pub const ALL: [State; 7] = [
        State::Analyzed,
        State::NeverAnalyzed,
        State::Appended,
        State::Skewed,
        State::Rebuilt,
        State::Temporary,
        State::Uncommitted,
    ];
}

/// A table. Its first column is the primary key `id`, which counts from 1.
pub(super) struct Table {
    pub name: &'static str,
    /// The names of the columns that have a value in `rows`.
    pub columns: &'static [&'static str],
    definition: String,
    /// The values, as literals.
    pub rows: Vec<Vec<String>>,
}

/// The tables of one round.
pub(super) struct Data {
    pub state: State,
    pub tables: Vec<Table>,
}

/// The rows of `item` that [`State::Skewed`] changes have an id that is divisible by this.
const SKEWED_STEP: usize = 3;
const TENANTS: u64 = 200;
const CATEGORIES: u64 = 40;

/// Returns the definitions of a random part of some indexes.
fn some_keys(random: &mut StdRng, keys: &[&str]) -> String {
    keys.iter().filter(|_| random.random_ratio(3, 4)).map(|key| format!(", KEY ({key})")).collect()
}

/// Returns the minute `minute` of a year of twelve months of 28 days.
fn time(minute: u64) -> String {
    let day = minute / (24 * 60);
    format!("'2024-{:02}-{:02} {:02}:{:02}:00'", day / 28 + 1, day % 28 + 1, minute / 60 % 24, minute % 60)
}

impl Data {
    pub fn generate(random: &mut StdRng, state: State, rows: u64) -> Data {
        let members = rows / 5;
        let products = rows / 10;
        let tenant_of = |member: u64| 1 + (member * member / (members + 1)) * TENANTS / (members + 1);
        let mut tables = Vec::new();
        let mut add = |name, columns, definition: String, rows: Vec<Vec<String>>| {
            tables.push(Table { name, columns, definition, rows });
        };

        let tenant = |id: u64| vec![id.to_string(), format!("'t{id}'"), (id % 4).to_string()];
        let definition = "slug VARCHAR(20) UNIQUE, plan INT".to_owned();
        add("tenant", &["id", "slug", "plan"][..], definition, (1..=TENANTS).map(tenant).collect());

        let keys = some_keys(random, &["level"]);
        let member = |id: u64| {
            vec![
                id.to_string(),
                tenant_of(id).to_string(),
                format!("'m{id}'"),
                skewed(random, 100).to_string(),
            ]
        };
        let definition = format!("tenant INT, mail VARCHAR(40) UNIQUE, level INT, KEY (tenant){keys}");
        add("member", &["id", "tenant", "mail", "level"], definition, (1..=members).map(member).collect());

        let keys = some_keys(random, &["state", "batch", "created", "score", "state, created", "rank_"]);
        let item = |id: u64| {
            let is_new = id > rows * 3 / 4;
            let member = if random.random_ratio(1, 5) {
                skewed(random, members)
            } else {
                random.random_range(0..members)
            };
            let state = match random.random_range(0..1000) {
                0..3 => "failed",
                3..600 if is_new => "open",
                _ => "done",
            };
            // The new rows arrive within two weeks.
            let minute = if is_new {
                300 * 24 * 60 + (id - rows * 3 / 4) * 80_000 / rows
            } else {
                id * 500_000 / rows
            };
            let readers =
                format!("[{}, {}]", random.random_range(1..=members), random.random_range(1..=members));
            vec![
                id.to_string(),
                tenant_of(member + 1).to_string(),
                (member + 1).to_string(),
                format!("'{state}'"),
                (if is_new { rows } else { id / 8 }).to_string(),
                time(minute),
                skewed(random, 10_000).to_string(),
                format!("'m{}'", member + 1),
                format!(r#"'{{"rank": {}, "readers": {readers}}}'"#, random.random_range(0..rows)),
            ]
        };
        let definition = format!(
            "tenant INT, member INT, state VARCHAR(9), batch INT, created DATETIME, score INT, \
             mail VARCHAR(40) CHARSET utf8mb3, doc JSON, rank_ INT AS (doc->'$.rank'), note INT DEFAULT 1, \
             KEY (member), KEY (tenant, created), KEY ((CAST(doc->'$.readers' AS UNSIGNED ARRAY))){keys}"
        );
        let columns = &["id", "tenant", "member", "state", "batch", "created", "score", "mail", "doc"];
        add("item", columns, definition, (1..=rows).map(item).collect());

        let keys = some_keys(random, &["quantity"]);
        let line = |id: u64| {
            let item =
                if random.random_ratio(1, 20) { 1 + skewed(random, 20) } else { random.random_range(1..=id) };
            let values = [id, item, 1 + skewed(random, products), skewed(random, 200)];
            values.map(|value| value.to_string()).into()
        };
        let definition = format!(
            "item INT, product INT, quantity INT, note INT DEFAULT 1, KEY (item), KEY (product){keys}"
        );
        add("line", &["id", "item", "product", "quantity"], definition, (1..=rows).map(line).collect());

        let keys = some_keys(random, &["price"]);
        let product = |id: u64| {
            [id, 1 + skewed(random, CATEGORIES), random.random_range(1..1000)]
                .map(|value| value.to_string())
                .into()
        };
        let definition = format!("category INT, price INT, KEY (category){keys}");
        add("product", &["id", "category", "price"], definition, (1..=products).map(product).collect());

        let category = |id: u64| vec![id.to_string(), format!("'c{id}'")];
        add(
            "category",
            &["id", "name"],
            "name VARCHAR(20)".to_owned(),
            (1..=CATEGORIES).map(category).collect(),
        );
        Data { state, tables }
    }

    pub fn table(&self, name: &str) -> &Table {
        self.tables.iter().find(|table| table.name == name).expect("the table exists")
    }

    /// Returns the statements that bring an empty database into the state.
    pub fn script(&self) -> Vec<String> {
        let is_special = |table: &Table| matches!(table.name, "item" | "line");
        let is_appended =
            |table: &Table| is_special(table) && matches!(self.state, State::Appended | State::Uncommitted);
        let old_rows = |table: &Table| table.rows.len() * if is_appended(table) { 3 } else { 4 } / 4;
        let mut script = Vec::new();
        for table in &self.tables {
            let is_temporary = is_special(table) && self.state == State::Temporary;
            script.push(format!(
                "CREATE {}TABLE {} (id INT AUTO_INCREMENT PRIMARY KEY, {})",
                if is_temporary { "TEMPORARY " } else { "" },
                table.name,
                table.definition
            ));
            script.extend(table.inserts(&table.rows[..old_rows(table)]));
            if !is_temporary && self.state != State::NeverAnalyzed {
                script.push(format!("ANALYZE TABLE {}", table.name));
            }
        }
        match self.state {
            State::Skewed => {
                let rare = "state = 'failed', batch = 5, score = 9000";
                script.push(format!("UPDATE item SET {rare} WHERE id % {SKEWED_STEP} = 0"));
                script.push(format!("UPDATE line SET quantity = 150 WHERE id % {SKEWED_STEP} = 0"));
            }
            State::Rebuilt => {
                script.extend(
                    ["item", "line"].map(|table| format!("ALTER TABLE {table} MODIFY note BIGINT DEFAULT 1")),
                );
            }
            State::Uncommitted => script.push("BEGIN".to_owned()),
            _ => {}
        }
        for table in &self.tables {
            script.extend(table.inserts(&table.rows[old_rows(table)..]));
        }
        script.push("INSERT INTO item (member) VALUES (1)".to_owned());
        script
    }

    /// Returns a column's value in the row at `position`, after the script has run.
    pub fn value<'d>(&self, table: &'d Table, position: usize, column: usize) -> &'d str {
        let is_changed = self.state == State::Skewed && (position + 1).is_multiple_of(SKEWED_STEP);
        match (table.name, table.columns[column]) {
            ("item", "state") if is_changed => "'failed'",
            ("item", "batch") if is_changed => "5",
            ("item", "score") if is_changed => "9000",
            ("line", "quantity") if is_changed => "150",
            _ => &table.rows[position][column],
        }
    }
}

impl Table {
    fn inserts(&self, rows: &[Vec<String>]) -> impl Iterator<Item = String> {
        rows.chunks(1000).map(|chunk| {
            let values: Vec<String> = chunk.iter().map(|row| format!("({})", row.join(", "))).collect();
            format!("INSERT INTO {} ({}) VALUES {}", self.name, self.columns.join(", "), values.join(", "))
        })
    }
}
