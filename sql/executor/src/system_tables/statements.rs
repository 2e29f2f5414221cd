//! System tables for statement summaries by digest and the slow query log.

use rutile_monitor::slow_log::SlowLogEntry;
use rutile_monitor::statements::{BUCKET_ENDS, BUCKETS, SummaryReport, unix_micros};
use rutile_types::{Datum, Duration};

use super::cluster::{self, ListSlowQueries, ListStatements};
use super::{Row, opt_string, string, timestamp_from_micros, uint};
use crate::context::StatementContext;

async fn summaries(ctx: &StatementContext) -> Vec<SummaryReport> {
    SummaryReport::merge(cluster::list_all(ListStatements, ctx).await)
}

fn names(summary: &SummaryReport) -> [Datum; 2] {
    let digest = summary.digest.as_ref().map(|(hash, _)| hex::encode(hash));
    [opt_string(summary.database.as_deref()), opt_string(digest)]
}

/// Returns the rows of `events_statements_summary_by_digest`.
pub async fn by_digest(ctx: &StatementContext) -> Vec<Row> {
    let row = |summary: SummaryReport| {
        let totals = &summary.totals;
        let mut row = Row::from(names(&summary));
        row.push(opt_string(summary.digest.as_ref().map(|(_, text)| text.as_str())));
        let sums = [
            totals.count,
            totals.time,
            totals.time_min,
            totals.time / totals.count,
            totals.time_max,
            totals.lock_wait_us.wrapping_mul(1_000_000),
            totals.errors,
            totals.warnings,
            totals.rows_affected,
            totals.rows_sent,
            totals.rows_examined,
        ];
        row.extend(sums.map(uint));
        // Joins, ranges, spills and the kinds of sorts are not counted.
        let work =
            [0, totals.tmp_tables, 0, 0, 0, 0, totals.scans, 0, 0, totals.rows_sorted, 0, totals.scans];
        row.extend(work.map(uint));
        // CPU time, memory and secondary engine counters.
        row.extend(std::iter::repeat_n(uint(0), 5));
        row.extend(
            [totals.first_seen, totals.last_seen].map(|seen| timestamp_from_micros(unix_micros(seen))),
        );
        row.extend([0.95, 0.99, 0.999].map(|part| uint(totals.quantile(part))));
        let sample = totals.sample.as_ref();
        row.push(opt_string(sample.map(|sample| String::from_utf8_lossy(&sample.text).into_owned())));
        row.push(sample.map_or(Datum::Null, |sample| timestamp_from_micros(unix_micros(sample.seen))));
        row.push(uint(sample.map_or(0, |sample| sample.time)));
        row.push(uint(totals.round_trips));
        row
    };
    summaries(ctx).await.into_iter().map(row).collect()
}

/// Returns a row for each bucket of a latency histogram. Each starts with `names`.
fn histogram(names: &[Datum], counts: &[u64]) -> Vec<Row> {
    let total = counts.iter().sum::<u64>().max(1);
    let mut rows = Vec::new();
    let mut low = 0;
    let mut cumulative = 0;
    for (number, (count, end)) in counts.iter().zip(BUCKET_ENDS.iter()).enumerate() {
        cumulative += *count;
        let mut row = names.to_vec();
        row.extend([number as u64, low, *end, *count, cumulative].map(uint));
        row.push(Datum::Double(cumulative as f64 / total as f64));
        rows.push(row);
        low = *end;
    }
    rows
}

/// Returns the rows of `events_statements_histogram_by_digest`.
pub async fn histograms(ctx: &StatementContext) -> Vec<Row> {
    let mut rows = Vec::new();
    for summary in summaries(ctx).await {
        let counts: Vec<u64> = summary.totals.buckets().collect();
        rows.extend(histogram(&names(&summary), &counts));
    }
    rows
}

/// Returns the rows of `events_statements_histogram_global`.
pub async fn global_histogram(ctx: &StatementContext) -> Vec<Row> {
    let summaries = summaries(ctx).await;
    let mut counts = [0u64; BUCKETS];
    for summary in summaries {
        counts.iter_mut().zip(summary.totals.buckets()).for_each(|(total, count)| *total += count);
    }
    histogram(&[], &counts)
}

/// Returns the rows of `mysql.slow_log`.
pub async fn slow_log(ctx: &StatementContext) -> Vec<Row> {
    let row = |entry: SlowLogEntry| {
        let seconds = Duration(entry.execution.elapsed.as_micros() as i64);
        vec![
            timestamp_from_micros(entry.started),
            string(entry.user_host),
            Datum::Duration(seconds),
            Datum::Duration(Duration(entry.execution.lock_wait_us as i64)),
            uint(entry.execution.rows_sent),
            uint(entry.execution.rows_examined),
            string(entry.database.unwrap_or_default()),
            uint(0),
            uint(0),
            uint(1),
            Datum::Bytes(entry.text.into_bytes()),
            uint(entry.connection),
            uint(entry.execution.round_trips),
        ]
    };
    let mut entries = cluster::list_all(ListSlowQueries, ctx).await;
    entries.sort_by_key(|entry| entry.ended);
    entries.into_iter().map(row).collect()
}
