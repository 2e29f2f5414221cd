//! The result of a query in bounded memory, and its comparison with another.

use std::cmp::Ordering;
use std::collections::HashSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::{Duration, Instant};

use mysql_async::consts::ColumnType;
use mysql_async::prelude::Queryable;
use mysql_async::{Column, Conn, Value};

/// The number of rows and floating-point values that are kept. Further rows only count towards the totals.
pub const KEPT_MAX: usize = 1_000_000;
/// The relative difference up to which floating-point values are equal. It depends on the order of a sum.
const TOLERANCE: f64 = 1e-11;

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// Returns whether two floating-point values count as equal.
pub fn is_close(a: f64, b: f64) -> bool {
    (a - b).abs() <= TOLERANCE * a.abs().max(b.abs())
}

/// Returns whether the values of a column are floating-point.
pub fn is_float(column: &Column) -> bool {
    matches!(column.column_type(), ColumnType::MYSQL_TYPE_DOUBLE | ColumnType::MYSQL_TYPE_FLOAT)
}

/// Recognizes a row when its query is run again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct RowId(u64);

/// Receives the rows of a query.
pub type Visitor<'a> = &'a mut (dyn FnMut(RowId, &[Value]) + Send);

/// A row: its floating-point values, and a hash of its other values.
struct RowSummary {
    hash: u64,
    floats: Vec<f64>,
}

impl RowSummary {
    fn matches(&self, other: &RowSummary) -> bool {
        self.hash == other.hash && self.floats.iter().zip(&other.floats).all(|(a, b)| is_close(*a, *b))
    }

    fn id(&self) -> RowId {
        RowId(self.floats.iter().fold(self.hash, |id, value| hash((id, value.to_bits()))))
    }

    /// Orders rows such that matching ones are almost always next to each other.
    fn order(&self, other: &RowSummary) -> Ordering {
        self.hash.cmp(&other.hash).then(self.floats.partial_cmp(&other.floats).unwrap_or(Ordering::Equal))
    }

    /// Returns what matching rows almost always share.
    fn key(&self) -> u64 {
        self.floats.iter().fold(self.hash, |key, value| hash((key, (*value as f32 + 0.0).to_bits())))
    }
}

/// Returns whether each of `rows` matches a different one of `others`.
fn is_subset(rows: &[RowSummary], others: &[RowSummary]) -> bool {
    fn sorted(rows: &[RowSummary]) -> Vec<&RowSummary> {
        let mut rows: Vec<&RowSummary> = rows.iter().collect();
        rows.sort_by_cached_key(|row| row.key());
        rows
    }
    let mut others = sorted(others).into_iter();
    sorted(rows).into_iter().all(|row| others.any(|other| row.matches(other)))
}

#[derive(Default)]
pub struct Answer {
    pub columns: Vec<Column>,
    pub count: usize,
    /// FOUND_ROWS() after SQL_CALC_FOUND_ROWS.
    pub found_rows: Option<u64>,
    pub elapsed: Duration,
    rows: Vec<RowSummary>,
    kept: usize,
    /// Hashes of all rows: without their order, with it, and without the order of the bytes in each value.
    sum: u64,
    chain: u64,
    anagram_sum: u64,
    /// The sum of all floating-point values, and of their magnitudes.
    float_sums: (f64, f64),
}

impl Answer {
    /// Runs a query. The columns of `like`, if given, say which values are floating-point.
    pub async fn fetch(
        conn: &mut Conn,
        sql: &[u8],
        like: Option<&Answer>,
        visit: Visitor<'_>,
    ) -> mysql_async::Result<Answer> {
        let start = Instant::now();
        let mut own_time = Duration::ZERO;
        let mut result = conn.query_iter(sql.to_vec()).await?;
        let mut answer = Answer { columns: result.columns_ref().to_vec(), ..Answer::default() };
        let are_floats: Vec<bool> = like.unwrap_or(&answer).columns.iter().map(is_float).collect();
        while let Some(row) = result.next().await? {
            let received = Instant::now();
            let values = row.unwrap();
            visit(answer.add(&values, &are_floats), &values);
            own_time += received.elapsed();
        }
        result.drop_result().await?;
        answer.elapsed = start.elapsed().saturating_sub(own_time);
        Ok(answer)
    }

    fn add(&mut self, values: &[Value], are_floats: &[bool]) -> RowId {
        let mut row = RowSummary { hash: 0, floats: Vec::new() };
        let mut anagram = 0;
        for (index, value) in values.iter().enumerate() {
            let mut bytes = if let Value::Bytes(bytes) = value { Some(bytes.as_slice()) } else { None };
            let text = bytes.filter(|_| are_floats.get(index) == Some(&true)).map(String::from_utf8_lossy);
            if let Some(float) = text.and_then(|text| text.parse::<f64>().ok()) {
                row.floats.push(float);
                self.float_sums = (self.float_sums.0 + float, self.float_sums.1 + float.abs());
                bytes = Some(b"float".as_slice());
            }
            row.hash = hash((row.hash, bytes));
            let powers =
                bytes.unwrap_or_default().iter().map(|byte| (u64::from(*byte) + 257).wrapping_pow(9));
            anagram = hash((anagram, powers.fold(0, u64::wrapping_add)));
        }
        self.count += 1;
        self.sum = self.sum.wrapping_add(row.hash);
        self.chain = hash((self.chain, row.hash));
        self.anagram_sum = self.anagram_sum.wrapping_add(anagram);
        let id = row.id();
        if self.kept < KEPT_MAX {
            self.kept += 1 + row.floats.len();
            self.rows.push(row);
        }
        id
    }

    /// Returns the rows that only this answer has, and those that only `other` has. Both are empty if either
    /// has more rows than are kept.
    pub fn unmatched(&self, other: &Answer) -> [HashSet<RowId>; 2] {
        let mut unmatched = [HashSet::new(), HashSet::new()];
        if self.rows.len() < self.count || other.rows.len() < other.count {
            return unmatched;
        }
        let [mut ours, mut theirs] = [self, other].map(|answer| {
            let mut rows: Vec<&RowSummary> = answer.rows.iter().collect();
            rows.sort_by(|a, b| a.order(b));
            rows.into_iter().peekable()
        });
        while let Some((a, b)) = ours.peek().copied().zip(theirs.peek().copied()) {
            if a.matches(b) {
                ours.next();
                theirs.next();
            } else if a.order(b).is_lt() {
                unmatched[0].extend(ours.next().map(RowSummary::id));
            } else {
                unmatched[1].extend(theirs.next().map(RowSummary::id));
            }
        }
        unmatched[0].extend(ours.map(RowSummary::id));
        unmatched[1].extend(theirs.map(RowSummary::id));
        unmatched
    }

    /// Returns the first index at which the rows of both answers do not match, and those rows.
    pub fn first_mismatch(&self, other: &Answer) -> Option<(usize, [RowId; 2])> {
        let (index, (a, b)) =
            self.rows.iter().zip(&other.rows).enumerate().find(|(_, (a, b))| !a.matches(b))?;
        Some((index, [a.id(), b.id()]))
    }

    fn has_same_totals(&self, other: &Answer) -> bool {
        let is_far = (self.float_sums.0 - other.float_sums.0).abs() > 100.0 * TOLERANCE * self.float_sums.1;
        self.count == other.count && !is_far
    }

    /// Returns whether both have the same rows in the same order.
    pub fn is_same_list(&self, other: &Answer) -> bool {
        self.has_same_totals(other)
            && self.chain == other.chain
            && self.rows.iter().zip(&other.rows).all(|(a, b)| a.matches(b))
    }

    /// Returns whether both have the same rows in any order.
    pub fn is_same_multiset(&self, other: &Answer) -> bool {
        self.has_same_totals(other)
            && self.sum == other.sum
            && (self.rows.len() < self.count
                || self.is_same_list(other)
                || is_subset(&self.rows, &other.rows))
    }

    /// Returns whether both could differ only in the order of the elements of lists.
    pub fn is_anagram(&self, other: &Answer) -> bool {
        self.has_same_totals(other) && self.anagram_sum == other.anagram_sum
    }

    /// Returns whether the rows may stand at `offset` of a query's full result. `up` and `down` are the first
    /// `window` rows of the full result, with ties in ascending and in descending order, so a group of ties
    /// ends where both have had the same rows. Returns `None` if the rows fit as far as can be determined,
    /// but the window ends too early.
    pub fn fits(&self, offset: usize, up: &Answer, down: &Answer, window: usize) -> Option<bool> {
        let end = offset + self.rows.len();
        let mut start = 0;
        let mut balance = 0u64;
        for (index, (a, b)) in up.rows.iter().zip(&down.rows).enumerate() {
            balance = balance.wrapping_add(a.key()).wrapping_sub(b.key());
            if balance != 0 {
                continue;
            }
            let from = start.max(offset);
            let to = end.min(index + 1);
            if from < to && !is_subset(&self.rows[from - offset..to - offset], &up.rows[start..=index]) {
                return Some(false);
            }
            start = index + 1;
        }
        if start >= offset + self.count {
            Some(true)
        } else {
            (up.count < window && start == up.count).then_some(false)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(rows: &str, is_float: bool) -> Answer {
        let mut answer = Answer::default();
        for row in rows.split(' ') {
            answer.add(&[Value::from(row)], &[is_float]);
        }
        answer
    }

    #[test]
    fn only_the_last_digits_of_floats_may_differ() {
        let same = |a, b, is_float| answer(a, is_float).is_same_multiset(&answer(b, is_float));
        assert!(
            same("0.30000000000000004 1", "1 0.3", true) && !same("0.30000000000000004 1", "1 0.3", false)
        );
        assert!(
            !same("0.3000001", "0.3", true) && !same("1 4", "2 3", true) && !same("a a b", "a b b", false)
        );
    }

    #[test]
    fn only_ties_may_change_places() {
        let up = answer("a b c d e", false);
        let down = answer("a d c b e", false);
        let fits = |rows, offset| answer(rows, false).fits(offset, &up, &down, 100);
        assert_eq!([fits("a c b d e", 0), fits("a d", 0), fits("b e", 3)], [Some(true); 3]);
        assert_eq!([fits("b a", 0), fits("a e", 0), fits("c c", 1), fits("x", 2)], [Some(false); 4]);
        assert_eq!(answer("x", false).fits(0, &answer("a b", false), &answer("z y", false), 2), None);
    }
}
