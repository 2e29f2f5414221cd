//! Sums over the executions of all statements that have one digest in one database.
//!
//! Whoever runs a statement again and again keeps its [`Summary`], so that an execution costs one uncontended lock. There are at most
//! [`SUMMARIES_MAX`]; what comes after them is added up in one without a digest, as MySQL does it.

use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use dashmap::DashMap;
use parking_lot::Mutex;

use super::{Execution, secrets};
use rutile_parser::Digest;
use rutile_parser::ParseOptions;

/// Each takes about 4 KiB.
const SUMMARIES_MAX: usize = 3000;
/// Of a text that is kept as an example.
const SAMPLE_BYTES_MAX: usize = 1024;
/// An example that is older gives way to the next execution, however fast that was.
const SAMPLE_AGE_MAX: Duration = Duration::from_secs(60);
const PLANS_MAX: usize = 3;
/// The plans of the first executions are looked at,
const PLANNED_FIRST: u64 = 16;
/// and then one whenever executions have taken so long: it costs a thousandth.
const PLANNED_EVERY: Duration = Duration::from_millis(20);
/// MySQL's: from 10 µs on, fifty to a power of ten.
pub const BUCKETS: usize = 450;
const BUCKETS_PER_DECADE: f64 = 50.0;
const FIRST_BUCKET_PICOS: f64 = 1e7;

/// Up to where the times of each bucket go, in picoseconds.
pub static BUCKET_ENDS: LazyLock<[u64; BUCKETS]> = LazyLock::new(|| {
    let mut ends = std::array::from_fn(|bucket| {
        (FIRST_BUCKET_PICOS * 10f64.powf(bucket as f64 / BUCKETS_PER_DECADE)) as u64
    });
    ends[BUCKETS - 1] = u64::MAX;
    ends
});

type Key = (Option<Box<str>>, [u8; 32]);

/// All of one server.
#[derive(Default)]
pub struct Statements {
    by_digest: DashMap<Key, Arc<Summary>, ahash::RandomState>,
    others: Arc<Summary>,
}

/// The statements of one digest in one database.
#[derive(Default)]
pub struct Summary {
    pub database: Option<Box<str>>,
    /// Hash and text; none of those that came too late.
    pub digest: Option<([u8; 32], String)>,
    totals: Mutex<Totals>,
}

/// What the executions of one digest add up to; times in picoseconds.
#[derive(Clone)]
pub struct Totals {
    pub count: u64,
    pub time: u64,
    pub time_min: u64,
    pub time_max: u64,
    pub errors: u64,
    pub warnings: u64,
    pub rows_affected: u64,
    pub rows_sent: u64,
    pub rows_examined: u64,
    /// Executions that read some table from end to end.
    pub scans: u64,
    pub first_seen: Instant,
    pub last_seen: Instant,
    pub sample: Option<Sample>,
    /// The last few plans, by some of the executions.
    pub plans: Vec<PlanSample>,
    /// Of the executions since the last of those.
    unplanned: Duration,
    buckets: Box<[u32]>,
}

/// A plan, and the executions that were seen with it.
#[derive(Clone, serde::Serialize, serde::Deserialize)]
pub struct PlanSample {
    pub outline: Arc<str>,
    pub count: u64,
    pub time: Duration,
    pub seen_ms: u64,
}

/// An execution as an example.
#[derive(Clone)]
pub struct Sample {
    pub text: Box<[u8]>,
    pub seen: Instant,
    pub time: u64,
}

impl Default for Totals {
    fn default() -> Totals {
        let now = Instant::now();
        Totals {
            count: 0,
            time: 0,
            time_min: u64::MAX,
            time_max: 0,
            errors: 0,
            warnings: 0,
            rows_affected: 0,
            rows_sent: 0,
            rows_examined: 0,
            scans: 0,
            first_seen: now,
            last_seen: now,
            sample: None,
            plans: Vec::new(),
            unplanned: Duration::ZERO,
            buckets: Box::default(),
        }
    }
}

impl Totals {
    /// The time that this part of the executions did not exceed, as exactly as the buckets are.
    pub fn quantile(&self, part: f64) -> u64 {
        let wanted = (self.count as f64 * part).ceil() as u64;
        let mut seen = 0;
        let reached = self.buckets.iter().position(|count| {
            seen += u64::from(*count);
            seen >= wanted
        });
        reached.map_or(0, |bucket| BUCKET_ENDS[bucket])
    }

    /// How many executions each bucket has.
    pub fn buckets(&self) -> impl Iterator<Item = u64> {
        self.buckets.iter().map(|count| u64::from(*count))
    }
}

impl Summary {
    /// Adds an execution that ended now. `text`: as it was written. Answers whether its plan is wanted.
    pub fn add(&self, execution: &Execution, now: Instant, text: &[u8]) -> bool {
        let time = execution.elapsed.as_nanos() as u64 * 1000;
        let bucket = BUCKET_ENDS.partition_point(|end| *end < time).min(BUCKETS - 1);
        let mut totals = self.totals.lock();
        let totals = &mut *totals;
        if totals.count == 0 {
            totals.first_seen = now.checked_sub(execution.elapsed).unwrap_or(now);
            totals.buckets = vec![0; BUCKETS].into();
        }
        totals.count += 1;
        totals.time = totals.time.wrapping_add(time);
        totals.time_min = totals.time_min.min(time);
        totals.errors += u64::from(execution.error != 0);
        totals.warnings += execution.warnings;
        totals.rows_affected += execution.rows_affected;
        totals.rows_sent += execution.rows_sent;
        totals.rows_examined += execution.rows_examined;
        totals.scans += u64::from(execution.scans);
        totals.last_seen = now;
        totals.buckets[bucket] = totals.buckets[bucket].saturating_add(1);
        let outdated = |sample: &Sample| {
            time > sample.time || now.saturating_duration_since(sample.seen) > SAMPLE_AGE_MAX
        };
        totals.time_max = totals.time_max.max(time);
        if totals.sample.as_ref().is_none_or(outdated) {
            let text = secrets::masked(text);
            let text = text[..text.len().min(SAMPLE_BYTES_MAX)].into();
            totals.sample = Some(Sample { text, seen: now, time });
        }
        // Not by its own time, unless that is long: or the slow ones would speak for all.
        let is_wanted =
            totals.count <= PLANNED_FIRST || totals.unplanned.max(execution.elapsed) >= PLANNED_EVERY;
        totals.unplanned = if is_wanted { Duration::ZERO } else { totals.unplanned + execution.elapsed };
        is_wanted
    }

    /// An execution had this plan.
    pub fn add_plan(&self, outline: String, time: Duration) {
        let outline = &outline[..outline.floor_char_boundary(2 * SAMPLE_BYTES_MAX)];
        let plans = &mut self.totals.lock().plans;
        let known = plans.extract_if(.., |plan| *plan.outline == *outline).next();
        let (count, time) = known.map_or((1, time), |known| (known.count + 1, known.time + time));
        plans.truncate(PLANS_MAX - 1);
        plans.insert(0, PlanSample { outline: outline.into(), count, time, seen_ms: rutile_net::now_ms() });
    }

    /// As of now; `None` if there was no execution.
    pub fn totals(&self) -> Option<Totals> {
        let totals = self.totals.lock();
        (totals.count > 0).then(|| totals.clone())
    }
}

impl Statements {
    /// Where the executions of this text are added up.
    pub fn summary(&self, sql: &[u8], options: ParseOptions, database: Option<&str>) -> Arc<Summary> {
        let digest = Digest::of(sql, options);
        let key = (database.map(Box::from), digest.hash());
        if let Some(known) = self.by_digest.get(&key) {
            return Arc::clone(&known);
        }
        if self.by_digest.len() >= SUMMARIES_MAX {
            return Arc::clone(&self.others);
        }
        let new = || {
            let digest = Some((key.1, digest.text()));
            Arc::new(Summary { database: key.0.clone(), digest, totals: Mutex::default() })
        };
        Arc::clone(&self.by_digest.entry(key.clone()).or_insert_with(new))
    }

    /// All that were executed.
    pub fn list(&self) -> Vec<(Arc<Summary>, Totals)> {
        let known = self.by_digest.iter().map(|entry| Arc::clone(&entry));
        let known: Vec<_> = known.chain([Arc::clone(&self.others)]).collect();
        known.into_iter().filter_map(|summary| summary.totals().map(|totals| (summary, totals))).collect()
    }

    /// Forgets all executions.
    pub fn clear(&self) {
        *self.others.totals.lock() = Totals::default();
        self.by_digest.retain(|_, summary| {
            *summary.totals.lock() = Totals::default();
            // Somebody adds to it without looking for it again.
            Arc::strong_count(summary) > 1
        });
    }
}

/// A moment in microseconds since 1970.
pub fn unix_micros(moment: Instant) -> i64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    now.saturating_sub(moment.elapsed()).as_micros() as i64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn executions_are_added_up_by_digest_and_database() {
        let statements = Statements::default();
        let options = ParseOptions::default();
        let now = Instant::now();
        for micros in 1..=100 {
            let text = format!("SELECT a FROM t WHERE b = {micros}");
            let summary = statements.summary(text.as_bytes(), options, Some("d"));
            let elapsed = Duration::from_micros(micros * 100);
            summary.add(&Execution { elapsed, rows_sent: 2, ..Execution::default() }, now, text.as_bytes());
        }
        statements.summary(b"SELECT a FROM t", options, Some("e"));
        let all = statements.list();
        let [(summary, totals)] = &all[..] else { panic!("{} summaries", all.len()) };
        assert_eq!(summary.digest.as_ref().unwrap().1, "SELECT `a` FROM `t` WHERE `b` = ?");
        assert_eq!((totals.count, totals.rows_sent, totals.time_max), (100, 200, 10_000_000_000));
        assert!((9_500_000_000..10_000_000_000).contains(&totals.quantile(0.95)));
        assert_eq!(&*totals.sample.as_ref().unwrap().text, b"SELECT a FROM t WHERE b = 100");
        statements.clear();
        assert!(statements.list().is_empty());
        summary.add(&Execution::default(), now, b"");
        assert_eq!(statements.list().len(), 1, "whoever kept it still counts");
    }
}
