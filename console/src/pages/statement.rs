//! The page of one statement: its latencies over time, index advice, errors, plans and slowest executions.
//! All but the charts are queries of the logged-in account, which therefore sees only what it may.

use maud::{Html, html};
use rutile_cluster::records;
use rutile_engine::session::console::ConsoleQuery;
use rutile_error::Result;
use rutile_history::metrics::{Description, HistorySample, StatementTotals};
use rutile_monitor::statements::statement_id;

use super::{PageRequest, duration, moment, number, or_error, statements, table};
use crate::units;

/// The title of a chart, its value for the statement's totals in a sample, and its unit.
type Chart = (&'static str, fn(&StatementTotals, &HistorySample) -> Option<f64>, fn(f64) -> String);

const CHARTS: [Chart; 9] = [
    ("Latency, median", |totals, _| totals.times.quantile(0.5), units::seconds),
    ("Latency, 95th percentile", |totals, _| totals.times.quantile(0.95), units::seconds),
    ("Latency, 99th percentile", |totals, _| totals.times.quantile(0.99), units::seconds),
    ("Executions per second", |totals, sample| Some(sample.per_second(totals.count)), units::count),
    ("Rows read per execution", |totals, _| Some(per_execution(totals.rows, totals)), units::count),
    ("Round trips per execution", |totals, _| Some(per_execution(totals.round_trips, totals)), units::count),
    ("Errors per second", |totals, sample| Some(sample.per_second(totals.errors)), units::count),
    ("Lock waits per second", |totals, sample| Some(sample.per_second(totals.lock_waits)), units::count),
    (
        "Lock wait per execution",
        |totals, _| Some(per_execution(totals.lock_wait_us, totals) / 1e6),
        units::seconds,
    ),
];

fn per_execution(sum: u64, totals: &StatementTotals) -> f64 {
    sum as f64 / totals.count.max(1) as f64
}

/// Renders the page of the statement with the requested database and digest.
///
/// # Errors
///
/// Fails if the history cannot be read.
pub async fn page(request: &PageRequest) -> Result<Html> {
    let database = request.query.database.as_str();
    let digest = hex::decode(&request.query.digest).ok().and_then(|bytes| <[u8; 32]>::try_from(bytes).ok());
    let id = statement_id(Some(database).filter(|name| !name.is_empty()), digest.as_ref());
    let Some((digest, text)) = digest.zip(text_of(id, request).await?) else {
        return Ok(html! { p.quiet { "Nothing is known about this statement." } });
    };
    let run = async |query| {
        let mut rows = request.run(query).await?;
        rows.retain(|row| row.first().is_some_and(|own| own == database));
        Ok::<_, String>(rows)
    };
    let (history, advised, failed, planned, slowest) = tokio::join!(
        request.history(),
        run(ConsoleQuery::StatementAdvice(&digest)),
        run(ConsoleQuery::StatementErrors(&digest)),
        run(ConsoleQuery::StatementPlans(&digest)),
        run(ConsoleQuery::SlowExecutions(&digest))
    );
    let history = history?;
    Ok(html! {
        .card { code { (text) } @if !database.is_empty() { p.quiet { "in " (database) } } }
        (or_error(advised, advice))
        h2 { "Plans" }
        (or_error(planned, plans))
        .bar { (request.periods(history.0)) span.quiet { "Intervals in which it was among the costliest statements; times in UTC." } }
        .grid {
            @for (title, value, unit) in CHARTS {
                (request.chart(title, &history, &|sample| value(sample.statements.get(&id)?, sample), unit))
            }
        }
        h2 { "Errors" }
        (or_error(failed, errors))
        h2 { "Slowest executions" }
        (or_error(slowest, executions))
    })
}

/// Returns the normalized text of a statement from the history, or else from the servers.
async fn text_of(id: u64, request: &PageRequest) -> Result<Option<String>> {
    let client = &request.console.instance.client;
    let key = Description::key(id);
    if let Some(stored) = client.snapshot(client.timestamp().await?).get(&key).await? {
        return Ok(Some(records::decode::<Description>(&key, &stored)?.text));
    }
    let summary = statements::summaries(request).await.into_iter().find(|summary| summary.id() == id);
    Ok(summary.and_then(|summary| summary.digest).map(|(_, text)| text))
}

fn advice(rows: &[Vec<String>]) -> Html {
    html! {
        @if let Some([_, _, before, after]) = rows.first().map(Vec::as_slice) {
            h2 { "Index advice" }
            .verdict.warning {
                @for statement in rows.iter().filter_map(|row| row.get(1)) { p { code { (statement) } } }
                p { "It would read about " b { (units::count(number(after))) } " rows instead of " b { (units::count(number(before))) } "." }
            }
        }
    }
}

fn plans(rows: &[Vec<String>]) -> Html {
    let current_us = rows.first().and_then(|row| row.get(4)).map_or(0.0, |median| number(median));
    html! {
        @if rows.is_empty() { p.quiet { "No plan." } }
        .grid.wide {
            @for (position, row) in rows.iter().enumerate() {
                @if let [_, is_regression, first_seen, last_seen, median, outline, binding] = &row[..] {
                    @let is_faster = position > 0 && number(median) < current_us;
                    .card {
                        p {
                            b { @if position == 0 { "Current plan" } @else if is_faster { "Faster plan" } @else { "Slower plan" } }
                            @if is_regression == "YES" { " " span.chip.problem { "regression" } }
                            br;
                            span.quiet { "median " (duration(median)) ", seen " @if !first_seen.is_empty() { "from " (moment(first_seen)) " " } "until " (moment(last_seen)) }
                        }
                        pre.scrolls { (outline) }
                        @if is_faster && !binding.is_empty() { p.quiet { "To restore it:" } code { (binding) } }
                    }
                }
            }
        }
    }
}

fn errors(rows: &[Vec<String>]) -> Html {
    let rows = html! {
        @for row in rows {
            @if let [_, code, count, message] = &row[..] { tr { td { (code) } td { (count) } td { (message) } } }
        }
    };
    table("Errors", &["Error", "Executions", "Message"], &rows, "None since the servers started.")
}

fn executions(rows: &[Vec<String>]) -> Html {
    html! {
        @if rows.is_empty() { p.quiet { "None has been kept since the servers started." } }
        @for row in rows {
            @if let [_, ended, latency, lock_wait, round_trips, examined, error, text, plan] = &row[..] {
                .card.statement {
                    @if text.is_empty() { span.quiet { "The text needs the SELECT privilege on performance_schema." } } @else { code { (text) } }
                    span.facts {
                        span { b { (duration(latency)) } }
                        span { (moment(ended)) }
                        span { b { (units::count(number(examined))) } " rows read" }
                        span { b { (round_trips) } " round trips" }
                        @if lock_wait != "0" { span { b { (duration(lock_wait)) } " in lock waits" } }
                        @if error != "0" { span.problem { "error " (error) } }
                    }
                    @if !plan.is_empty() { pre.scrolls { (plan) } }
                }
            }
        }
    }
}
