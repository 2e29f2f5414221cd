//! Generates skewed and correlated tables and random queries on them, and compares the plan that the server
//! chooses with those that index hints force.

use anyhow::{Result, ensure};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::{Session, skewed};

/// A plan is bad if it examines over this many times the rows of the best forced plan.
const RATIO_MAX: u64 = 10;
/// The least number of rows that the best plan is taken to examine, because readers fetch rows in batches.
const EXAMINED_MIN: u64 = 20;
const OWNERS: u64 = 1000;

const COLUMNS: [&str; 9] = ["id", "tenant", "owner", "state", "kind", "created", "score", "parent", "code"];
/// The columns that are compared with ranges and sorted by, as indexes into [`COLUMNS`].
const ORDERED_COLUMNS: [usize; 4] = [0, 5, 6, 8];
/// The secondary indexes, of which each table has a random part.
const INDEXES: [&str; 13] = [
    "owner",
    "state",
    "kind",
    "created",
    "score",
    "parent",
    "code",
    "tenant, state, created",
    "tenant, owner",
    "tenant, kind, score",
    "state, created",
    "owner, created",
    "kind, state",
];

/// A row, as one literal for each of [`COLUMNS`].
type Item = [String; 9];

/// Returns row `id` of `rows`. Tenants join over time and have their own owners and usual kind. The state and
/// the creation time follow the id.
fn item(random: &mut StdRng, id: u64, rows: u64) -> Item {
    let tenant = skewed(random, 10 + 30 * id / rows);
    let owner = tenant * 25 + skewed(random, 25);
    let state = match (100 * id / rows, random.random_range(0..1000)) {
        (_, 0..3) => "failed",
        (0..15, _) => "archived",
        (96.., 0..700) => "open",
        _ => "done",
    };
    let kind = if random.random_ratio(9, 10) { tenant % 8 } else { skewed(random, 8) };
    // Twelve months of 28 days, in minutes.
    let minute = (id + random.random_range(0..10)) * 12 * 28 * 24 * 60 / (rows + 10);
    let day = minute / (24 * 60);
    let hour = minute / 60 % 24;
    let created = format!("'2024-{:02}-{:02} {hour:02}:{:02}:00'", day / 28 + 1, day % 28 + 1, minute % 60);
    let score = skewed(random, 10_000) * (kind + 1);
    let parent =
        if random.random_ratio(1, 10) { skewed(random, id + 1).to_string() } else { "NULL".to_owned() };
    let code = format!("'c{:07}'", random.random_range(0..10_000_000));
    let [id, tenant, owner, kind, score] = [id, tenant, owner, kind, score].map(|number| number.to_string());
    [id, tenant, owner, format!("'{state}'"), kind, created, score, parent, code]
}

/// A generated table.
struct Table {
    items: Vec<Item>,
    /// The columns of each secondary index. The index at position `n` is named `kn`.
    indexes: Vec<&'static str>,
}

impl Table {
    async fn create(
        session: &mut Session,
        random: &mut StdRng,
        rows: u64,
        is_clustered_by_tenant: bool,
    ) -> Result<Table> {
        let items: Vec<Item> = (0..rows).map(|id| item(random, id, rows)).collect();
        let indexes: Vec<&str> = INDEXES.into_iter().filter(|_| random.random_ratio(2, 3)).collect();
        let mut keys =
            vec![format!("PRIMARY KEY ({})", if is_clustered_by_tenant { "tenant, id" } else { "id" })];
        keys.extend(indexes.iter().enumerate().map(|(n, columns)| format!("KEY k{n} ({columns})")));
        let columns = "id INT, tenant INT, owner INT, state VARCHAR(9), kind TINYINT, created DATETIME, score INT, \
                       parent INT, code CHAR(8), note VARCHAR(9) DEFAULT 'note'";
        session.run("DROP TABLE IF EXISTS item, person").await?;
        session.run(&format!("CREATE TABLE item ({columns}, {})", keys.join(", "))).await?;
        for chunk in items.chunks(1000) {
            let values: Vec<String> = chunk.iter().map(|item| format!("({})", item.join(", "))).collect();
            session
                .run(&format!("INSERT INTO item ({}) VALUES {}", COLUMNS.join(", "), values.join(", ")))
                .await?;
        }
        let people: Vec<String> = (0..OWNERS).map(|id| format!("({id}, {})", id / 10)).collect();
        session.run("CREATE TABLE person (person_id INT PRIMARY KEY, team INT, KEY (team))").await?;
        session.run(&format!("INSERT INTO person VALUES {}", people.join(", "))).await?;
        session.run("ANALYZE TABLE item, person").await?;
        Ok(Table { items, indexes })
    }

    fn pick(&self, random: &mut StdRng) -> &Item {
        &self.items[random.random_range(0..self.items.len())]
    }

    /// Returns a condition on one column. It usually holds for `item`, and otherwise for an unrelated row.
    fn condition(&self, random: &mut StdRng, column: usize, item: &Item) -> String {
        let item = if random.random_ratio(3, 4) { item } else { self.pick(random) };
        let name = COLUMNS[column];
        let value = item[column].as_str();
        let is_ordered = ORDERED_COLUMNS.contains(&column);
        match random.random_range(0..10) {
            _ if value == "NULL" => format!("{name} IS {}NULL", if random.random() { "NOT " } else { "" }),
            0..2 if name == "state" => {
                format!("state = '{}'", ["open", "failed", "lost"][random.random_range(0..3)])
            }
            0..3 if name == "code" => format!("code LIKE {}%'", &value[..random.random_range(3..7)]),
            0..3 if is_ordered => format!("{name} {} {value}", if random.random() { ">" } else { "<=" }),
            3..7 if is_ordered => {
                // The more rows compete for the upper bound, the narrower the range.
                let size = |text: &str| (text.len(), text.to_owned());
                let others = (0..=skewed(random, 300)).map(|_| size(&self.pick(random)[column]));
                let (_, high) =
                    others.filter(|other| *other > size(value)).min().unwrap_or_else(|| size(value));
                format!("{name} BETWEEN {value} AND {high}")
            }
            7 => format!("{name} IN ({value}, {}, {})", self.pick(random)[column], self.pick(random)[column]),
            8 if !is_ordered => format!("{name} <> {value}"),
            _ => format!("{name} = {value}"),
        }
    }

    /// Returns a query whose result does not depend on its plan. `$hint` stands for the index hint.
    fn query(&self, random: &mut StdRng) -> String {
        let item = self.pick(random);
        let mut columns: Vec<usize> = (0..COLUMNS.len()).collect();
        let mut condition = |random: &mut StdRng| {
            let column = columns.swap_remove(random.random_range(0..columns.len()));
            self.condition(random, column, item)
        };
        let mut conditions: Vec<String> = (0..random.random_range(1..4)).map(|_| condition(random)).collect();
        let mut from = "item $hint";
        match random.random_range(0..10) {
            0 => conditions[0] = format!("({} OR {})", conditions[0], condition(random)),
            1 => {
                from = "item $hint JOIN person ON person_id = owner";
                conditions.push(format!("team = {}", skewed(random, OWNERS / 10)));
            }
            2..5 => conditions.push(format!("tenant = {}", item[1])),
            _ => {}
        }
        let from = format!("FROM {from} WHERE {}", conditions.join(" AND "));
        let limit = [1, 10, 50][random.random_range(0..3)];
        match random.random_range(0..10) {
            0..5 => format!("SELECT COUNT(note), SUM(id) {from}"),
            5 => format!("SELECT note {from} LIMIT {limit}"),
            _ => {
                let order = COLUMNS[ORDERED_COLUMNS[random.random_range(0..3)]];
                let direction = if random.random() { "DESC" } else { "ASC" };
                format!("SELECT {order}, note {from} ORDER BY {order} {direction} LIMIT {limit}")
            }
        }
    }

    /// Returns the names of the indexes whose first column occurs in `query`.
    fn candidates(&self, query: &str) -> Vec<String> {
        let is_used = |columns: &str| columns.split(',').next().is_some_and(|first| query.contains(first));
        let used = self.indexes.iter().enumerate().filter(|(_, columns)| is_used(columns));
        used.map(|(n, _)| format!("k{n}")).chain(["PRIMARY".to_owned()]).collect()
    }
}

/// Runs `queries` random queries on a new table of `rows` rows, and describes each query whose plan is bad.
///
/// # Errors
///
/// Fails if a statement fails, or two plans of a query return different results.
pub async fn compare_with_forced(
    session: &mut Session,
    seed: u64,
    rows: u64,
    queries: u64,
) -> Result<Vec<String>> {
    let mut random = StdRng::seed_from_u64(seed);
    let table = Table::create(session, &mut random, rows, seed.is_multiple_of(2)).await?;
    let mut findings = Vec::new();
    for _ in 0..queries {
        let query = table.query(&mut random);
        let unhinted = query.replace(" $hint", "");
        let (result, examined) = session.measure(&unhinted).await?;
        if examined <= RATIO_MAX * EXAMINED_MIN {
            continue;
        }
        for index in table.candidates(&query) {
            let hinted = query.replace("$hint", &format!("FORCE INDEX ({index})"));
            let (forced_result, forced) = session.measure(&hinted).await?;
            ensure!(forced_result == result, "seed {seed}: the hint changes the result of {hinted}");
            if examined > RATIO_MAX * forced.max(EXAMINED_MIN) {
                findings.push(format!("seed {seed}: {examined} rows, but {forced} with {index}: {unhinted}"));
                break;
            }
        }
    }
    Ok(findings)
}
