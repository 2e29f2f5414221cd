//! Statements page: the list of statements, which can be searched and sorted, and index advice for all of
//! them.

use std::collections::BTreeMap;

use maud::{Html, html};
use rutile_cluster::records;
use rutile_engine::session::console::ConsoleQuery;
use rutile_error::Result;
use rutile_executor::system_tables::cluster::ListStatements;
use rutile_history::metrics::{Description, HistorySample, StatementTotals};
use rutile_monitor::statements::SummaryReport;

use super::{PageQuery, PageRequest, STATEMENT, number, or_error, table};
use crate::timeout::TIMEOUT;
use crate::units;

const ROWS_MAX: usize = 50;
/// The orders of the list, the default first.
const ORDERS: [(&str, fn(&StatementTotals) -> u64); 6] = [
    ("total time", |totals| totals.micros),
    ("average", |totals| totals.micros / totals.count.max(1)),
    ("executions", |totals| totals.count),
    ("rows read", |totals| totals.rows),
    ("lock waits", |totals| totals.lock_wait_us),
    ("errors", |totals| totals.errors),
];

/// A statement in the list.
struct Entry {
    description: Description,
    totals: StatementTotals,
    /// Whether the totals are those since the servers have started, because the history has none.
    is_since_start: bool,
}

/// Renders the statements page.
///
/// # Errors
///
/// Fails if the history cannot be read.
pub async fn page(request: &PageRequest) -> Result<Html> {
    let query = &request.query;
    let view = if query.show == "index advice" { "index advice" } else { "statements" };
    let views = request.switch("View", &["statements", "index advice"], view, |query| &mut query.show);
    if view == "index advice" {
        return Ok(
            html! { .bar { (views) } (or_error(request.run(ConsoleQuery::IndexAdvice).await, advice)) },
        );
    }
    let (window, samples) = request.history().await?;
    let mut entries = recorded(request, &samples).await?;
    if !query.search.is_empty() {
        add_unrecorded(request, &mut entries).await;
    }
    let words: Vec<String> =
        query.search.replace('`', "").to_lowercase().split_whitespace().map(str::to_owned).collect();
    entries.retain(|Entry { description, .. }| {
        let text = format!("{} {}", description.database, description.text).to_lowercase();
        words.iter().all(|word| text.contains(word) || description.digest.as_ref() == Some(word))
    });
    let (order, key) = ORDERS.into_iter().find(|(name, _)| *name == query.sort).unwrap_or(ORDERS[0]);
    entries.sort_by_key(|entry| std::cmp::Reverse(key(&entry.totals)));
    let total_micros = samples.iter().map(|sample| sample.all.micros).sum::<u64>().max(1);
    Ok(html! {
        .bar { (views) (request.periods(window)) }
        form.bar method="get" action="/statements" role="search" {
            @for (name, value) in [("period", &query.period), ("zoom", &query.zoom), ("sort", &query.sort)] {
                input type="hidden" name=(name) value=(value);
            }
            input type="search" name="search" aria-label="Words in the statement" value=(query.search) autocapitalize="none";
            button { "Search" }
            (request.switch("Sort by", &ORDERS.map(|(name, _)| name), order, |query| &mut query.sort))
        }
        @if entries.is_empty() { p.quiet { "No such statements ran in this period. The list is updated every ten seconds." } }
        @for entry in entries.iter().take(ROWS_MAX) { (card(entry, query, total_micros)) }
    })
}

/// Returns the statements in the history.
async fn recorded(request: &PageRequest, samples: &[HistorySample]) -> Result<Vec<Entry>> {
    let client = &request.console.instance.client;
    let mut costs: BTreeMap<u64, StatementTotals> = BTreeMap::new();
    for (id, cost) in samples.iter().flat_map(|sample| &sample.statements) {
        costs.entry(*id).or_default().add(cost);
    }
    let keys = costs.keys().map(|id| Description::key(*id).into()).collect();
    let descriptions = client.snapshot(client.timestamp().await?).batch_get(keys).await?;
    let entries = costs.into_iter().filter_map(|(id, totals)| {
        let description = records::decode(&[], descriptions.get(&Description::key(id)[..])?).ok()?;
        Some(Entry { description, totals, is_since_start: false })
    });
    Ok(entries.collect())
}

/// Returns the summaries of all servers that answer.
pub(super) async fn summaries(request: &PageRequest) -> Vec<SummaryReport> {
    let instance = &request.console.instance;
    let others = instance.catalog.peers().call_others(ListStatements, TIMEOUT).await;
    let others = others.into_iter().flat_map(|(_, answer)| answer.unwrap_or_default());
    SummaryReport::merge(others.chain(instance.statements.report(false)).collect())
}

/// Adds the statements that are too cheap to be in the history.
async fn add_unrecorded(request: &PageRequest, entries: &mut Vec<Entry>) {
    let recorded: Vec<u64> = entries.iter().map(|entry| entry.description.id).collect();
    for summary in summaries(request).await {
        let id = summary.id();
        let Some((digest, text)) = summary.digest.filter(|_| !recorded.contains(&id)) else { continue };
        let database = summary.database.unwrap_or_default().into();
        let all = summary.totals;
        let totals = StatementTotals {
            count: all.count,
            micros: all.time / 1_000_000,
            errors: all.errors,
            rows: all.rows_examined,
            lock_wait_us: all.lock_wait_us,
            ..StatementTotals::default()
        };
        let description =
            Description { id, database, digest: Some(hex::encode(digest)), text, plans: Vec::new() };
        entries.push(Entry { description, totals, is_since_start: true });
    }
}

fn card(Entry { description, totals, is_since_start }: &Entry, query: &PageQuery, total_micros: u64) -> Html {
    let link = description.digest.clone().map(|digest| {
        PageQuery { database: description.database.clone(), digest, ..query.shared() }.link(STATEMENT.0)
    });
    let count = totals.count.max(1) as f64;
    html! {
        .card.statement {
            a href=[link] { code { (description.text) } }
            span.facts {
                @if *is_since_start { span.chip { "since the servers started" } }
                @else { progress aria-label="Share of total time" value=(totals.micros) max=(total_micros) {} }
                span { b { (units::seconds(totals.micros as f64 / 1e6)) } " total" }
                span { b { (units::count(count)) } " executions" }
                span { b { (units::seconds(totals.micros as f64 / 1e6 / count)) } " average" }
                span { b { (units::count(totals.rows as f64 / count)) } " rows read" }
                @if totals.lock_wait_us > 0 { span { b { (units::seconds(totals.lock_wait_us as f64 / 1e6)) } " in lock waits" } }
                @if totals.errors > 0 { span.problem { (totals.errors) " failed" } }
                @if !description.database.is_empty() { span { "in " (description.database) } }
                @if description.plans.len() > 1 { span.chip { (description.plans.len()) " plans" } }
            }
        }
    }
}

fn advice(indexes: &[Vec<String>]) -> Html {
    let rows = html! {
        @for row in indexes {
            @if let [statement, gain, saved, statements] = &row[..] {
                tr { td { code { (statement) } } td.unbroken { (units::count(number(gain))) " ×" } td { (units::count(number(saved))) } td { (statements) } }
            }
        }
    };
    html! {
        p.quiet { "Estimates from planning the recorded statements again. Nothing is created, and each index also slows writes down." }
        (table("Index advice", &["Index", "Gain", "Rows it would have saved", "Statements"], &rows, "No index would help the statements on the tables that this account can see."))
    }
}
