//! Generates statements whose results do not depend on their plans. The mix is fixed, so that the share of
//! cliffs can be compared between releases.

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use super::data::{Data, State};
use crate::plans::skewed;

/// The families of statements, with their weights.
const MIX: [(&str, u32, fn(&mut Generator<'_>) -> Vec<String>); 12] = [
    ("one table", 20, |generator| generator.one_table()),
    ("update or delete", 10, |generator| generator.change()),
    ("join", 20, |generator| generator.join()),
    ("page of a join", 10, |generator| generator.page_of_join()),
    ("outer join", 5, |generator| generator.outer_join()),
    ("nested subqueries", 10, |generator| generator.nested(false)),
    ("update by subqueries", 5, |generator| generator.nested(true)),
    ("scalar subqueries", 5, |generator| generator.scalar_subqueries()),
    ("derived table", 5, |generator| generator.derived()),
    ("character sets", 2, |generator| generator.character_sets()),
    ("expressions", 5, |generator| generator.expressions()),
    ("groups", 3, |generator| generator.groups()),
];

/// The tables in the order in which each is related to the next.
const CHAIN: [&str; 6] = ["tenant", "member", "item", "line", "product", "category"];
/// The condition between the table at each position of [`CHAIN`] and the next, as their two columns.
const LINKS: [(&str, &str); 5] = [
    ("tenant.id", "member.tenant"),
    ("member.id", "item.member"),
    ("item.id", "line.item"),
    ("line.product", "product.id"),
    ("product.category", "category.id"),
];
/// The columns that are compared with ranges.
const ORDERED_COLUMNS: [&str; 6] = ["id", "created", "score", "price", "quantity", "level"];

/// A statement in one or more equivalent spellings.
pub(super) struct Statement {
    pub kind: &'static str,
    pub spellings: Vec<String>,
}

impl Statement {
    pub fn generate(random: &mut StdRng, data: &Data) -> Statement {
        let (kind, _, generate) =
            *MIX.choose_weighted(random, |(_, weight, _)| *weight).expect("the mix has weights");
        Statement { kind, spellings: generate(&mut Generator { random, data }) }
    }
}

struct Generator<'a> {
    random: &'a mut StdRng,
    data: &'a Data,
}

impl Generator<'_> {
    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.random.random_range(0..choices.len())]
    }

    fn any_row(&mut self, table: &str) -> usize {
        self.random.random_range(0..self.data.table(table).rows.len())
    }

    /// Returns a column's value in a random row.
    fn any_value(&mut self, table: &str, column: &str) -> String {
        let row = self.any_row(table);
        let table = self.data.table(table);
        let column = table.columns.iter().position(|name| *name == column).expect("the column exists");
        self.data.value(table, row, column).to_owned()
    }

    /// Returns conditions on `count` different columns of a table, which one of its rows satisfies.
    fn conditions(&mut self, name: &str, count: usize) -> String {
        let row = self.any_row(name);
        let table = self.data.table(name);
        let mut columns: Vec<usize> =
            (0..table.columns.len()).filter(|at| table.columns[*at] != "doc").collect();
        let mut conditions = Vec::new();
        for _ in 0..count.min(columns.len()) {
            let position = columns.swap_remove(self.random.random_range(0..columns.len()));
            let column = table.columns[position];
            let value = self.data.value(table, row, position);
            let test = match self.random.random_range(0..10) {
                0..6 if column == "created" => {
                    format!("BETWEEN {value} AND {value} + INTERVAL {} HOUR", 1 + skewed(self.random, 300))
                }
                _ if column == "created" => format!(">= {value}"),
                0..2 if ORDERED_COLUMNS.contains(&column) => format!("{} {value}", self.pick(&[">=", "<="])),
                2..6 if ORDERED_COLUMNS.contains(&column) => {
                    format!("BETWEEN {value} AND {value} + {}", skewed(self.random, 500))
                }
                6 => format!(
                    "IN ({value}, {}, {})",
                    self.any_value(name, column),
                    self.any_value(name, column)
                ),
                _ => format!("= {value}"),
            };
            conditions.push(format!("{name}.{column} {test}"));
        }
        conditions.join(" AND ")
    }

    /// Returns a sort order that is total, and a limit.
    fn first_items(&mut self) -> String {
        let direction = self.pick(&["ASC", "DESC"]);
        let column = self.pick(&["item.created", "item.score", "item.id"]);
        let tie_break = if column == "item.id" { String::new() } else { format!(", item.id {direction}") };
        format!("ORDER BY {column} {direction}{tie_break} LIMIT {}", self.pick(&[1, 10, 50]))
    }

    fn one_table(&mut self) -> Vec<String> {
        let count = self.random.random_range(1..4);
        let conditions = self.conditions("item", count);
        vec![if self.random.random() {
            format!("SELECT COUNT(note), SUM(id) FROM item WHERE {conditions}")
        } else {
            format!("SELECT id, note FROM item WHERE {conditions} {}", self.first_items())
        }]
    }

    fn change(&mut self) -> Vec<String> {
        let table = self.pick(&["item", "item", "line"]);
        let count = self.random.random_range(2..4);
        let conditions = self.conditions(table, count);
        vec![if self.random.random_ratio(3, 4) {
            format!("UPDATE {table} SET note = 2 WHERE {conditions}")
        } else {
            format!("DELETE FROM {table} WHERE {conditions}")
        }]
    }

    /// Returns the positions of two or more adjacent tables of the chain.
    fn segment(&mut self) -> Vec<usize> {
        let len = self.random.random_range(2..=CHAIN.len());
        let start = self.random.random_range(0..=CHAIN.len() - len);
        (start..start + len).collect()
    }

    /// Returns conditions on one to three of the tables.
    fn filters(&mut self, tables: &[usize]) -> Vec<String> {
        let filter = |_| {
            let table = CHAIN[self.pick(tables)];
            let count = self.pick(&[1, 1, 2]);
            self.conditions(table, count)
        };
        (0..1 + tables.len() / 3).map(filter).collect()
    }

    /// Returns the FROM and WHERE clauses of an inner join, with its tables in both orders.
    fn joined(&mut self, tables: &[usize]) -> [String; 2] {
        let links =
            tables[..tables.len() - 1].iter().map(|at| format!("{} = {}", LINKS[*at].0, LINKS[*at].1));
        let conditions = links.chain(self.filters(tables)).collect::<Vec<_>>().join(" AND ");
        let mut names: Vec<&str> = tables.iter().map(|at| CHAIN[*at]).collect();
        let forwards = names.join(", ");
        names.reverse();
        [forwards, names.join(", ")].map(|from| format!("FROM {from} WHERE {conditions}"))
    }

    fn join(&mut self) -> Vec<String> {
        let tables = self.segment();
        let summed = CHAIN[self.pick(&tables)];
        self.joined(&tables).map(|rest| format!("SELECT COUNT(*), SUM({summed}.id) {rest}")).into()
    }

    fn page_of_join(&mut self) -> Vec<String> {
        let order = self.first_items();
        if self.random.random_ratio(1, 3) {
            let slug = format!("'t{}'", self.any_value("item", "tenant"));
            let join = format!("tenant JOIN item ON item.tenant = tenant.id WHERE slug = {slug}");
            return vec![format!("SELECT item.id FROM {join} {order}")];
        }
        let tables: Vec<usize> = (self.random.random_range(0..2)..self.random.random_range(3..6)).collect();
        self.joined(&tables).map(|rest| format!("SELECT item.id {rest} {order}")).into()
    }

    fn outer_join(&mut self) -> Vec<String> {
        let on = format!("member.id = item.member AND {}", self.conditions("member", 1));
        let filter = if self.random.random() { self.conditions("item", 1) } else { "TRUE".to_owned() };
        let rest = format!("ON {on} WHERE {filter} {}", self.first_items());
        let joins = ["item LEFT JOIN member", "member RIGHT JOIN item"];
        joins.map(|join| format!("SELECT item.id, member.level FROM {join} {rest}")).into()
    }

    /// Returns a statement on one end of a segment, with a subquery for each further table.
    fn nested(&mut self, is_update: bool) -> Vec<String> {
        let mut tables = self.segment();
        tables.truncate(4);
        if self.random.random() {
            tables.reverse();
        }
        let negation = self.pick(&["", "", "", "NOT "]);
        let mut by_exists = self.conditions(CHAIN[tables[tables.len() - 1]], 1);
        let mut by_in = by_exists.clone();
        for (depth, pair) in tables.windows(2).enumerate().rev() {
            let (left, right) = LINKS[pair[0].min(pair[1])];
            let (outer, inner) = if pair[0] < pair[1] { (left, right) } else { (right, left) };
            let table = CHAIN[pair[1]];
            let not = if depth == 0 { negation } else { "" };
            by_exists =
                format!("{not}EXISTS (SELECT 1 FROM {table} WHERE {inner} = {outer} AND {by_exists})");
            by_in = format!("{outer} IN (SELECT {inner} FROM {table} WHERE {by_in})");
        }
        let table = CHAIN[tables[0]];
        let filter = if self.random.random() { self.conditions(table, 1) } else { "TRUE".to_owned() };
        let changed = *self
            .data
            .table(table)
            .columns
            .iter()
            .rfind(|column| !column.starts_with("doc"))
            .expect("a column");
        let statement = |condition: String| {
            if is_update {
                let value = if matches!(changed, "mail" | "name") {
                    "'x'".to_owned()
                } else {
                    format!("{changed} + 1")
                };
                format!("UPDATE {table} SET {changed} = {value} WHERE {filter} AND {condition}")
            } else {
                format!("SELECT COUNT(*), SUM(id) FROM {table} WHERE {filter} AND {condition}")
            }
        };
        [by_exists].into_iter().chain(negation.is_empty().then_some(by_in)).map(statement).collect()
    }

    fn scalar_subqueries(&mut self) -> Vec<String> {
        let lookup = "(SELECT level FROM member WHERE member.id = item.member)";
        if self.random.random_ratio(1, 5) {
            let lookups = vec![lookup; self.pick(&[20, 200])].join(", ");
            let first = self.any_value("item", "id");
            return vec![format!(
                "SELECT {lookups} FROM item WHERE id BETWEEN {first} AND {first} + 4 ORDER BY id"
            )];
        }
        let subquery = self.pick(&[
            lookup,
            "(SELECT SUM(quantity) FROM line WHERE line.item = item.id)",
            "(SELECT MAX(price) FROM line JOIN product ON product.id = line.product WHERE line.item = item.id)",
            "EXISTS (SELECT 1 FROM line WHERE line.item = item.id AND quantity > 20)",
        ]);
        let count = self.random.random_range(1..3);
        vec![format!("SELECT COUNT(*), SUM({subquery}) FROM item WHERE {}", self.conditions("item", count))]
    }

    fn derived(&mut self) -> Vec<String> {
        let filter = self.conditions("member", 1);
        // MySQL cannot read a temporary table twice in one statement.
        let shapes = if self.data.state == State::Temporary { 1 } else { 3 };
        vec![match self.random.random_range(0..shapes) {
            0 => format!(
                "SELECT COUNT(*), SUM(total) FROM member JOIN (SELECT member AS owner, SUM(quantity) AS total \
                 FROM item JOIN line ON line.item = item.id GROUP BY member) totals ON owner = member.id WHERE {filter}"
            ),
            1 => format!(
                "SELECT COUNT(*), SUM(score) FROM member JOIN (SELECT member AS owner, score FROM item WHERE state = 'open' \
                 UNION ALL SELECT member, 0 FROM item WHERE state = 'done') scores ON owner = member.id WHERE {filter}"
            ),
            _ => {
                let [first, second] = [(); 2].map(|()| self.any_value("item", "member"));
                let totals = "(SELECT member, state, SUM(score) AS total FROM item GROUP BY member, state)";
                let select = "SELECT COUNT(*), SUM(a.total - b.total) FROM";
                let rest = format!("ON a.state = b.state WHERE a.member = {first} AND b.member = {second}");
                return vec![
                    format!("WITH totals AS {totals} {select} totals a JOIN totals b {rest}"),
                    format!("{select} {totals} a JOIN {totals} b {rest}"),
                ];
            }
        }]
    }

    fn character_sets(&mut self) -> Vec<String> {
        let filter = self.conditions("item", 2);
        let join = |mail| {
            format!(
                "SELECT COUNT(*), SUM(level) FROM item JOIN member ON member.mail = {mail} WHERE {filter}"
            )
        };
        ["item.mail", "CONVERT(item.mail USING utf8mb4)"].map(join).into()
    }

    fn expressions(&mut self) -> Vec<String> {
        let member = self.any_value("member", "id");
        let rank = self.any_value("item", "id");
        let condition = match self.random.random_range(0..4) {
            0 => return vec!["UPDATE item SET note = 2 WHERE id = LAST_INSERT_ID()".to_owned()],
            1 => format!("doc->'$.rank' = {rank}"),
            2 => format!("JSON_EXTRACT(doc, '$.rank') BETWEEN {rank} AND {rank} + 20"),
            _ => format!("member = {member} OR {member} MEMBER OF (doc->'$.readers')"),
        };
        vec![format!("SELECT COUNT(note), SUM(id) FROM item WHERE {condition}")]
    }

    fn groups(&mut self) -> Vec<String> {
        if self.random.random() {
            let tenants = format!("1, {}", self.any_value("item", "tenant"));
            return vec![format!(
                "SELECT tenant, MAX(created) FROM item WHERE tenant IN ({tenants}) GROUP BY tenant ORDER BY tenant"
            )];
        }
        let keys = "plan, level, state";
        let [rest, _] = self.joined(&[0, 1, 2]);
        vec![format!(
            "SELECT {keys}, COUNT(*), AVG(score) {rest} GROUP BY {keys} WITH ROLLUP HAVING COUNT(*) > 0 \
             ORDER BY {keys}, COUNT(*)"
        )]
    }
}
