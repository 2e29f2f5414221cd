//! Compares the rows that meet a condition, as multisets, so the two sides may order them differently.
//!
//! The first pass adds up the rows' hashes, in buckets that are chosen by key. Further passes keep the rows
//! of the buckets that differ, as many buckets at a time as fit in memory.

use std::collections::{BTreeMap, HashMap};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::Ordering;

use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Value};
use rutile_replication::source::read_error;
use rutile_replication::values::{json, text};
use rutile_transfer::error::Result;
use rutile_types::json::typed;

use super::tables::{Field, Kind, Pair};

const BUCKETS: usize = 4096;
/// Memory of the rows that a pass keeps.
const PASS_BYTES_MAX: usize = 128 << 20;
/// Memory of a value besides its bytes.
const OVERHEAD_BYTES: usize = 48;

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

/// Returns what two versions of a row have in common: the key, or else all values.
fn identity(pair: &Pair, row: &Values) -> Values {
    if pair.key.is_empty() {
        return row.clone();
    }
    pair.key.iter().map(|index| row[*index].clone()).collect()
}

/// Returns the fields of a row of either side, such that identical values have the same bytes.
fn normalize(pair: &Pair, mut row: Vec<Value>) -> Values {
    let mut values = Vec::with_capacity(pair.fields.len());
    for (index, field) in pair.fields.iter().enumerate() {
        values.push(match std::mem::replace(&mut row[index], Value::NULL) {
            Value::Bytes(bytes) => Some(normalize_value(field, bytes, &row)),
            _ => None,
        });
    }
    values
}

/// A value that cannot be understood keeps its bytes, and so differs from what the copy can hold.
fn normalize_value(field: &Field, mut bytes: Vec<u8>, row: &[Value]) -> Vec<u8> {
    if let Some(charset) = field.changed_charset
        && text::exact(charset, &bytes).is_none()
    {
        bytes = charset.encode(&text::nearest(charset, &bytes)).into_owned();
        field.has_changed_text.store(true, Ordering::Relaxed);
    }
    let text = || std::str::from_utf8(&bytes).ok();
    let normal = match field.kind {
        Kind::Float => text().and_then(|text| text.parse::<f64>().ok()).map(|number| number.to_string()),
        Kind::Json => text().and_then(|text| normalize_json(field, text, row)),
        _ => None,
    };
    normal.map_or(bytes, String::into_bytes)
}

fn normalize_json(field: &Field, text: &str, row: &[Value]) -> Option<String> {
    let (reading, places) = field.json.clone()?;
    // The copy's rows are typed already, and end before these places.
    let with_types = match row.get(places).map(|types| reading.add_types(text, types)) {
        Some(Err(reason)) => return Some(format!("{text}: {reason}")),
        Some(Ok(with_types)) => with_types,
        None => None,
    };
    let mut document = typed::parse(with_types.as_deref().unwrap_or(text)).ok()?;
    if field.hides_types {
        json::hide_types(&mut document);
    }
    Some(typed::to_text(&document))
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
                let changed: Vec<usize> =
                    (0..row.len()).filter(|index| row[*index] != other[*index]).collect();
                report(&row, Difference::Changed(changed));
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
