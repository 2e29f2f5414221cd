//! The result of a comparison.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use rutile_transfer::load::TableName;
use rutile_transfer::remote::literal;

use super::changes::{Changes, Lookup};
use super::rows::{Difference, Values};
use super::tables::{Kind, Pair};

/// The number of rows that are named in a table, and in all.
const TABLE_LINES_MAX: usize = 20;
const LINES_MAX: usize = 200;
const VALUE_BYTES_MAX: usize = 100;

/// The rows of a table that differ.
#[derive(Debug, Clone, Default)]
struct Differences {
    missing: u64,
    extra: u64,
    changed: u64,
    lines: BTreeSet<String>,
    /// The number of rows that `lines` name.
    named: u64,
}

/// The result of a comparison: the amount of data compared and the differences found.
#[derive(Debug, Clone, Default)]
pub struct Report {
    pub tables: usize,
    pub rows: u64,
    /// A sentence for each database, table and column that only one side has.
    pub unpaired: Vec<String>,
    pub notes: BTreeSet<String>,
    /// The differences that the next comparison must check again.
    pub recheck: Changes,
    /// Whether a row differs although neither log has changed it since the previous comparison.
    pub has_lasting_differences: bool,
    differences: BTreeMap<TableName, Differences>,
    line_count: usize,
}

impl Report {
    pub fn is_equal(&self) -> bool {
        self.unpaired.is_empty() && self.differences.is_empty()
    }

    pub fn add(&mut self, pair: &Pair, row: &Values, difference: &Difference) {
        let key = pair.key.iter().map(|index| pair.fields[*index].literal(row[*index].as_deref()?));
        match key.collect::<Option<Vec<String>>>().filter(|key| !key.is_empty()) {
            Some(key) => {
                let columns = pair.key.iter().map(|index| pair.fields[*index].name.clone()).collect();
                self.recheck
                    .add_keys(Lookup { table: pair.id.clone(), columns, origin: pair.id.clone() }, vec![key]);
            }
            None => self.recheck.add_table(&pair.id),
        }
        if !pair.is_transactional {
            let name = &pair.source_name;
            self.notes.insert(format!(
                "{name} has no snapshots, so writes during the comparison appear as differences"
            ));
        }
        let table = self.differences.entry(pair.copy_name.clone()).or_default();
        let (total, count) = match difference {
            Difference::Missing(count) => (&mut table.missing, *count),
            Difference::Extra(count) => (&mut table.extra, *count),
            Difference::Changed(_) => (&mut table.changed, 1),
        };
        if table.lines.len() < TABLE_LINES_MAX && self.line_count < LINES_MAX {
            // A row can be looked up by its key and by a foreign key.
            if !table.lines.insert(describe(pair, row, difference)) && !pair.key.is_empty() {
                return;
            }
            self.line_count += 1;
            table.named += count;
        }
        *total += count;
    }
}

fn describe(pair: &Pair, row: &Values, difference: &Difference) -> String {
    let shown: Vec<usize> = if pair.key.is_empty() { (0..row.len()).collect() } else { pair.key.clone() };
    let terms = shown.into_iter().map(|index| {
        let field = &pair.fields[index];
        format!("{} = {}", field.name, show(field.kind, row[index].as_deref()))
    });
    let times = |count: u64| if count > 1 { format!(" ({count} times)") } else { String::new() };
    let verdict = match difference {
        Difference::Missing(count) => format!("missing on the cluster{}", times(*count)),
        Difference::Extra(count) => format!("extra on the cluster{}", times(*count)),
        Difference::Changed(indexes) => {
            let names: Vec<&str> = indexes.iter().map(|index| pair.fields[*index].name.as_str()).collect();
            format!("differs in {}", names.join(", "))
        }
    };
    format!("{}: {verdict}", terms.collect::<Vec<_>>().join(", "))
}

fn show(kind: Kind, value: Option<&[u8]>) -> String {
    let Some(value) = value else { return "NULL".to_owned() };
    let start = &value[..value.len().min(VALUE_BYTES_MAX)];
    let is_text = std::str::from_utf8(value).is_ok_and(|text| !text.contains(char::is_control));
    let shown = match kind {
        Kind::Number | Kind::Float => String::from_utf8_lossy(start).into_owned(),
        _ if is_text && kind != Kind::Binary => literal(&String::from_utf8_lossy(start)),
        _ => format!("X'{}'", hex::encode(start)),
    };
    if start.len() < value.len() { format!("{shown}…") } else { shown }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for sentence in &self.unpaired {
            writeln!(f, "{sentence}")?;
        }
        let mut total = 0;
        for (name, Differences { missing, extra, changed, lines, named }) in &self.differences {
            writeln!(f, "{name}: {missing} missing, {extra} extra, {changed} different")?;
            for line in lines {
                writeln!(f, "  {line}")?;
            }
            let count = missing + extra + changed;
            if count > *named {
                writeln!(f, "  and {} more", count - named)?;
            }
            total += count;
        }
        for note in &self.notes {
            writeln!(f, "note: {note}")?;
        }
        let rows = counted(self.rows, "row", "rows");
        let tables = counted(self.tables as u64, "table", "tables");
        write!(f, "compared {rows} in {tables}: ")?;
        let differing = counted(total, "row differs", "rows differ");
        match self.unpaired.len() as u64 {
            0 if total == 0 => write!(f, "no differences"),
            0 => write!(f, "{differing}"),
            objects => {
                write!(
                    f,
                    "{differing}, and {} on one side only",
                    counted(objects, "object exists", "objects exist")
                )
            }
        }
    }
}

fn counted(count: u64, singular: &str, plural: &str) -> String {
    format!("{count} {}", if count == 1 { singular } else { plural })
}
