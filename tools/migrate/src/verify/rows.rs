//! Compares the rows that meet a condition, as multisets, so the two sides may order them differently.
//!
//! The first pass adds up the rows' hashes, in buckets that are chosen by key. Further passes keep the rows
//! of the buckets that differ, as many buckets at a time as fit in memory.

use std::collections::{BTreeMap, HashMap};
use std::hash::{DefaultHasher, Hash, Hasher};

use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Value};
use rutile_replication::source::read_error;
use rutile_transfer::error::Result;

use super::tables::{Kind, Pair};

const BUCKETS: usize = 4096;
/// Memory of the rows that a pass keeps.
const PASS_BYTES_MAX: usize = 128 << 20;
/// Memory of a value besides its bytes.
const OVERHEAD_BYTES: usize = 48;
/// The relative error with which servers parse the fractions in JSON text.
const JSON_ERROR_MAX: f64 = 4.0 * f64::EPSILON;

/// The values of a row's fields.
pub type Values = Vec<Option<Vec<u8>>>;

/// The kind of difference found in a row.
pub enum Difference {
    /// The cluster has this many copies fewer.
    Missing(u64),
    Extra(u64),
    /// The indexes of the fields.
    Changed(Vec<usize>),
}

#[derive(Clone, Copy, Default)]
struct Bucket {
    rows: u64,
    hashes: u64,
    size_bytes: usize,
}

/// Reports each row that differs, and returns the number of the source's rows.
pub async fn compare(
    source: &mut Conn,
    copy: &mut Conn,
    pair: &Pair,
    condition: &str,
    mut report: impl FnMut(&Values, Difference) + Send,
) -> Result<u64> {
    let [source_query, copy_query] = pair.queries(condition);
    let (theirs, ours) =
        tokio::try_join!(add_up(source, pair, &source_query), add_up(copy, pair, &copy_query))?;
    let mut differing: Vec<usize> = (0..BUCKETS)
        .filter(|at| (theirs[*at].rows, theirs[*at].hashes) != (ours[*at].rows, ours[*at].hashes))
        .collect();
    while !differing.is_empty() {
        let mut is_kept = vec![false; BUCKETS];
        let mut bytes = 0;
        while bytes < PASS_BYTES_MAX
            && let Some(at) = differing.pop()
        {
            is_kept[at] = true;
            bytes += theirs[at].size_bytes + ours[at].size_bytes;
        }
        let mut surplus: HashMap<Values, i64> = HashMap::new();
        let mut count = |row: Values, sign: i64| {
            if is_kept[bucket_of(pair, &row)] {
                *surplus.entry(row).or_default() += sign;
            }
        };
        scan(source, pair, &source_query, |row| count(row, 1)).await?;
        scan(copy, pair, &copy_query, |row| count(row, -1)).await?;
        explain(pair, surplus, &mut report);
    }
    Ok(theirs.iter().map(|bucket| bucket.rows).sum())
}

async fn scan(conn: &mut Conn, pair: &Pair, query: &str, mut visit: impl FnMut(Values) + Send) -> Result<()> {
    let mut rows = conn.query_iter(query.to_owned()).await.map_err(read_error)?;
    while let Some(row) = rows.next().await.map_err(read_error)? {
        visit(normalize(pair, row.unwrap()));
    }
    Ok(())
}

async fn add_up(conn: &mut Conn, pair: &Pair, query: &str) -> Result<Vec<Bucket>> {
    let mut buckets = vec![Bucket::default(); BUCKETS];
    let add = |row: Values| {
        let bucket = &mut buckets[bucket_of(pair, &row)];
        bucket.rows += 1;
        bucket.hashes = bucket.hashes.wrapping_add(hash(&row));
        bucket.size_bytes += row.len() * OVERHEAD_BYTES + row.iter().flatten().map(Vec::len).sum::<usize>();
    };
    scan(conn, pair, query, add).await?;
    Ok(buckets)
}

fn hash(value: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

fn bucket_of(pair: &Pair, row: &Values) -> usize {
    let hash = match pair.key[..] {
        [only] => hash(&row[only]),
        _ => hash(&identity(pair, row)),
    };
    hash as usize % BUCKETS
}

/// Returns what two versions of a row have in common: the key, or else all values, with JSON's fractions
/// rounded.
fn identity(pair: &Pair, row: &Values) -> Values {
    if !pair.key.is_empty() {
        return pair.key.iter().map(|index| row[*index].clone()).collect();
    }
    let values = pair.fields.iter().zip(row).map(|(field, value)| match (field.kind, value) {
        (Kind::Json, Some(json)) => Some(map_fractions(json, |number| (number as f32).to_string())),
        _ => value.clone(),
    });
    values.collect()
}

/// Gives floating-point numbers one spelling. For example, MySQL 5.7 prints JSON's `1.0` as `1`.
fn normalize(pair: &Pair, row: Vec<Value>) -> Values {
    let values = row.into_iter().zip(&pair.fields).map(|(value, field)| match (value, field.kind) {
        (Value::Bytes(text), Kind::Float | Kind::Json) => {
            Some(map_fractions(&text, |number| number.to_string()))
        }
        (Value::Bytes(bytes), _) => Some(bytes),
        _ => None,
    });
    values.collect()
}

/// Rewrites the numbers of JSON text that are not 64-bit integers.
fn map_fractions(json: &[u8], mut write: impl FnMut(f64) -> String) -> Vec<u8> {
    let mut output = Vec::with_capacity(json.len());
    let mut rest = json;
    let mut is_quoted = false;
    while let Some(&first) = rest.first() {
        let is_number = !is_quoted && (first == b'-' || first.is_ascii_digit());
        let length = match first {
            _ if is_number => rest.iter().take_while(|byte| b"+-.eE0123456789".contains(byte)).count(),
            b'\\' => rest.len().min(2),
            _ => 1,
        };
        let (token, after) = rest.split_at(length);
        let text = if is_number { std::str::from_utf8(token).unwrap_or_default() } else { "" };
        let is_exact = !is_number || text.parse::<u64>().is_ok() || text.parse::<i64>().is_ok_and(|n| n != 0);
        match (!is_exact).then(|| text.parse::<f64>()) {
            // The addition turns -0 into 0.
            Some(Ok(number)) => output.extend_from_slice(write(number + 0.0).as_bytes()),
            _ => output.extend_from_slice(token),
        }
        is_quoted ^= first == b'"';
        rest = after;
    }
    output
}

fn is_same_json(a: &[u8], b: &[u8]) -> bool {
    let [(a_text, a_numbers), (b_text, b_numbers)] = [a, b].map(|json| {
        let mut numbers = Vec::new();
        let text = map_fractions(json, |number| {
            numbers.push(number);
            "?".to_owned()
        });
        (text, numbers)
    });
    a_text == b_text
        && a_numbers.iter().zip(&b_numbers).all(|(a, b)| (a - b).abs() <= a.abs() * JSON_ERROR_MAX)
}

/// Matches the source's surplus rows with the copy's surplus rows.
fn explain(pair: &Pair, surplus: HashMap<Values, i64>, report: &mut impl FnMut(&Values, Difference)) {
    let mut groups: BTreeMap<Values, [BTreeMap<Values, u64>; 2]> = BTreeMap::new();
    for (row, count) in surplus.into_iter().filter(|(_, count)| *count != 0) {
        groups.entry(identity(pair, &row)).or_default()[usize::from(count < 0)]
            .insert(row, count.unsigned_abs());
    }
    for [theirs, mut ours] in groups.into_values() {
        for (row, mut count) in theirs {
            while count > 0
                && let Some((other, other_count)) = ours.pop_first()
            {
                let differs = |index: &usize| match (pair.fields[*index].kind, &row[*index], &other[*index]) {
                    (Kind::Json, Some(a), Some(b)) => !is_same_json(a, b),
                    (_, a, b) => a != b,
                };
                let changed: Vec<usize> = (0..row.len()).filter(differs).collect();
                if !changed.is_empty() {
                    report(&row, Difference::Changed(changed));
                }
                if other_count > count {
                    ours.insert(other, other_count - count);
                }
                count = count.saturating_sub(other_count);
            }
            if count > 0 {
                report(&row, Difference::Missing(count));
            }
        }
        for (row, count) in ours {
            report(&row, Difference::Extra(count));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_spelling_of_numbers_is_ignored() {
        let normal = |json: &str| map_fractions(json.as_bytes(), |number| number.to_string());
        assert_eq!(normal("[1.0, 1.50, 1e3, -0.0, true]"), normal("[1, 1.5, 1000, -0, true]"));
        assert_ne!(normal(r#"["\"1.0"]"#), normal(r#"["\"1"]"#));
        assert_ne!(normal("9007199254740993"), normal("9007199254740992"));
        assert!(
            is_same_json(b"[0.30000000000000004]", b"[0.3]")
                && !is_same_json(b"[0.30000000000001]", b"[0.3]")
        );
    }
}
