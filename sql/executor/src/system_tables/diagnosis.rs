//! The tables of `information_schema` that explain slow statements. They cover the cluster, and need the
//! `PROCESS` privilege. Times are in microseconds.

use std::collections::{BTreeMap, HashMap};

use rutile_auth::{GlobalPrivilege, Privileges, SecurityContext};
use rutile_error::{Error, Result};
use rutile_history::key_samples::HOT_KEYS_MAX;
use rutile_history::keys::{self, KeyOwner};
use rutile_history::metrics::{self, Description, PERIODS};
use rutile_monitor::lock_waits::{self, Party};
use rutile_monitor::plans::{self, PlanSample};
use rutile_monitor::slow_executions::OperatorRows;
use rutile_monitor::statements::{SummaryReport, unix_micros};
use rutile_schema::model::InfoSchema;
use rutile_types::Datum;

use super::cluster::{self, ListLockWaits, ListStatementDetails, ListStatements};
use super::request::TableRequest;
use super::{Row, index_advice, opt_string, opt_uint, string, timestamp_from_micros, uint, yes_no};
use crate::context::StatementContext;

/// The names of the tables.
pub(super) const TABLES: [&str; 8] = [
    "RUTILE_HOT_KEYS",
    "RUTILE_INDEX_ADVICE",
    "RUTILE_LOCK_WAIT_HISTORY",
    "RUTILE_NODE_HISTORY",
    "RUTILE_SLOW_EXECUTIONS",
    "RUTILE_STATEMENT_ERRORS",
    "RUTILE_STATEMENT_HISTORY",
    "RUTILE_STATEMENT_PLANS",
];

/// Returns whether an account may see the literals of recorded statements. It may if it can read the samples
/// of `events_statements_summary_by_digest`, which have them too.
pub fn may_see_literals(access: &SecurityContext) -> bool {
    may_read(access, "performance_schema", "events_statements_summary_by_digest")
}

/// Returns whether an account may read all columns of a table.
pub fn may_read(access: &SecurityContext, database: &str, table: &str) -> bool {
    access.on_table(database, table).has_any(Privileges::SELECT)
}

/// Returns the rows of one of the [`TABLES`].
pub(super) async fn rows(table: &str, request: &TableRequest<'_>) -> Result<Vec<Row>> {
    let ctx = request.ctx;
    let access = ctx.environment.security_context();
    access.check_global(&[GlobalPrivilege::PROCESS])?;
    Ok(match table {
        "RUTILE_HOT_KEYS" => hot_keys(&access, ctx).await?,
        "RUTILE_INDEX_ADVICE" => index_advice::rows(details(request).await, ctx).await?,
        "RUTILE_LOCK_WAIT_HISTORY" => lock_wait_history(&access, ctx).await,
        "RUTILE_NODE_HISTORY" => node_history(ctx).await?,
        "RUTILE_SLOW_EXECUTIONS" => slow_executions(&details(request).await, may_see_literals(&access)),
        "RUTILE_STATEMENT_ERRORS" => {
            errors(&SummaryReport::merge(cluster::list_all(ListStatements, ctx).await))
        }
        "RUTILE_STATEMENT_HISTORY" => statement_history(ctx).await?,
        _ => statement_plans(details(request).await, ctx).await?,
    })
}

/// Returns the summaries that the query may need, with their plans and slowest executions.
async fn details(request: &TableRequest<'_>) -> Vec<SummaryReport> {
    let mut reports = cluster::list_all(ListStatementDetails, request.ctx).await;
    reports.retain(|report| request.wants_digest(report.digest.as_ref().map(|(hash, _)| hash)));
    SummaryReport::merge(reports)
}

/// Returns the columns `SCHEMA_NAME`, `DIGEST` and `DIGEST_TEXT`.
pub(super) fn names(summary: &SummaryReport) -> Row {
    let (digest, text) =
        summary.digest.as_ref().map(|(hash, text)| (hex::encode(hash), text.as_str())).unzip();
    vec![opt_string(summary.database.as_deref()), opt_string(digest), opt_string(text)]
}

fn stored_names(description: &Description) -> Row {
    let database = Some(&description.database).filter(|name| !name.is_empty());
    vec![opt_string(database), opt_string(description.digest.as_ref()), string(&description.text)]
}

fn time_ms(unix_ms: u64) -> Datum {
    timestamp_from_micros(unix_ms as i64 * 1000)
}

fn errors(summaries: &[SummaryReport]) -> Vec<Row> {
    let mut rows = Vec::new();
    for summary in summaries {
        for (code, count) in &summary.totals.errors_by_code {
            rows.push(
                [
                    names(summary),
                    vec![uint(u64::from(*code)), uint(*count), opt_string(Error::template_of(*code))],
                ]
                .concat(),
            );
        }
    }
    rows
}

/// Formats operators as a table with the columns for the estimated and the actual rows first.
fn operator_table(operators: &[OperatorRows]) -> String {
    let number = |rows: Option<u64>| rows.map_or_else(|| "-".to_owned(), |rows| rows.to_string());
    let line =
        |estimated: &str, actual: &str, operator: &str| format!("{estimated:>10} {actual:>10}  {operator}\n");
    let lines =
        operators.iter().map(|rows| line(&number(rows.estimated), &number(rows.actual), &rows.operator));
    std::iter::once(line("estimated", "actual", "operator")).chain(lines).collect()
}

fn slow_executions(summaries: &[SummaryReport], with_literals: bool) -> Vec<Row> {
    let mut rows = Vec::new();
    for summary in summaries {
        for slow in &summary.totals.slowest {
            let execution = &slow.execution;
            let mut row = names(summary);
            row.push(timestamp_from_micros(unix_micros(slow.ended)));
            let counts = [
                execution.elapsed.as_micros() as u64,
                execution.lock_wait_us,
                execution.round_trips,
                execution.rows_examined,
                execution.rows_sent,
                execution.rows_affected,
                u64::from(execution.error),
            ];
            row.extend(counts.map(uint));
            row.push(opt_string(with_literals.then_some(&slow.text)));
            row.push(opt_string((!slow.operators.is_empty()).then(|| operator_table(&slow.operators))));
            rows.push(row);
        }
    }
    rows
}

async fn descriptions(ctx: &StatementContext) -> Result<HashMap<u64, Description>> {
    let all = Description::read_all(&ctx.client).await?;
    Ok(all.into_iter().map(|description| (description.id, description)).collect())
}

async fn statement_plans(summaries: Vec<SummaryReport>, ctx: &StatementContext) -> Result<Vec<Row>> {
    let mut stored = descriptions(ctx).await?;
    let mut rows = Vec::new();
    let mut add = |names: Row, plans: &[PlanSample], summary: Option<&SummaryReport>| {
        let is_regression = plans::regressed_from(plans).is_some();
        for (position, plan) in plans.iter().enumerate() {
            let restorable =
                summary.filter(|_| plans.len() > 1 && missing_index(plan, &ctx.schema).is_none());
            let values = vec![
                yes_no(position == 0),
                yes_no(position == 0 && is_regression),
                if plan.first_seen_ms == 0 { Datum::Null } else { time_ms(plan.first_seen_ms) },
                time_ms(plan.seen_ms),
                uint(plan.count),
                uint(plan.median().as_micros() as u64),
                string(&*plan.outline),
                opt_string(restorable.and_then(|summary| summary.binding(plan))),
            ];
            rows.push([names.clone(), values].concat());
        }
    };
    for mut summary in summaries {
        let earlier = stored.remove(&summary.id()).map(|description| description.plans);
        plans::add_stored(&mut summary.totals.plans, earlier.unwrap_or_default());
        add(names(&summary), &summary.totals.plans, Some(&summary));
    }
    for description in stored.values() {
        add(stored_names(description), &description.plans, None);
    }
    Ok(rows)
}

async fn statement_history(ctx: &StatementContext) -> Result<Vec<Row>> {
    let descriptions = descriptions(ctx).await?;
    let mut rows = Vec::new();
    for sample in metrics::read_all(&ctx.client).await? {
        for (id, totals) in &sample.statements {
            let Some(description) = descriptions.get(id) else { continue };
            let mut row = stored_names(description);
            row.extend([sample.from_s, sample.until_s].map(|seconds| time_ms(seconds * 1000)));
            row.extend([totals.count, totals.errors, totals.micros].map(uint));
            let quantiles = [0.5, 0.95, 0.99].map(|fraction| totals.times.quantile(fraction));
            row.extend(quantiles.map(|seconds| opt_uint(seconds.map(|seconds| (seconds * 1e6) as u64))));
            row.extend([totals.rows, totals.round_trips, totals.lock_waits, totals.lock_wait_us].map(uint));
            rows.push(row);
        }
    }
    Ok(rows)
}

async fn node_history(ctx: &StatementContext) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for sample in metrics::read_all(&ctx.client).await? {
        for (address, load) in &sample.processes {
            rows.push(vec![
                string(address),
                time_ms(sample.from_s * 1000),
                time_ms(sample.until_s * 1000),
                Datum::Double(load.millicores as f64 / 1e3),
                uint(load.memory_bytes),
                opt_uint(load.disk_sync_us),
            ]);
        }
    }
    Ok(rows)
}

/// Returns the columns `OBJECT_SCHEMA`, `OBJECT_NAME`, `INDEX_NAME` and `KEY_VALUES`.
async fn key_columns(key: &[u8], access: &SecurityContext, ctx: &StatementContext) -> Row {
    let owner = super::monitoring::key_owner(key, ctx);
    let values =
        keys::values(key, &ctx.schema, &ctx.client, &|database, table| may_read(access, database, table))
            .await;
    vec![
        opt_string(owner.map(|owner| owner.database)),
        opt_string(owner.map(|owner| &owner.table.name)),
        opt_string(owner.map(|owner| owner.index)),
        opt_string(values),
    ]
}

async fn hot_keys(access: &SecurityContext, ctx: &StatementContext) -> Result<Vec<Row>> {
    let mut accesses: BTreeMap<Vec<u8>, (u64, u64)> = BTreeMap::new();
    for spot in PERIODS[0].read(&ctx.client).await?.iter().flat_map(|sample| &sample.spots) {
        let key = spot.key();
        let owner = keys::split(&key).0;
        if matches!(owner, KeyOwner::Table(..)) && keys::exists(owner, &ctx.schema) {
            let (reads, writes) = accesses.entry(key).or_default();
            *reads += spot.1;
            *writes += spot.2;
        }
    }
    let mut hottest = Vec::from_iter(accesses);
    hottest.sort_by_key(|(_, (reads, writes))| std::cmp::Reverse(reads + writes));
    hottest.truncate(HOT_KEYS_MAX);
    let mut rows = Vec::new();
    for (key, (reads, writes)) in hottest {
        rows.push([key_columns(&key, access, ctx).await, vec![uint(reads), uint(writes)]].concat());
    }
    Ok(rows)
}

async fn lock_wait_history(access: &SecurityContext, ctx: &StatementContext) -> Vec<Row> {
    let with_literals = may_see_literals(access);
    let party = |party: &Party| {
        let (connection, account) = party.session.clone().unzip();
        let text = (!party.statements.is_empty()).then(|| party.text(with_literals));
        [uint(party.transaction), opt_uint(connection), opt_string(account), opt_string(text)]
    };
    let waits = lock_waits::merge(cluster::list_all(ListLockWaits, ctx).await);
    let mut described: HashMap<Vec<u8>, Row> = HashMap::new();
    let mut rows = Vec::new();
    for wait in waits {
        if !described.contains_key(&wait.key) {
            described.insert(wait.key.clone(), key_columns(&wait.key, access, ctx).await);
        }
        let mut row = vec![time_ms(wait.started_ms), uint(wait.elapsed.as_micros() as u64)];
        row.extend([string(wait.outcome.name()), opt_uint(wait.deadlock)]);
        row.extend_from_slice(&described[&wait.key]);
        row.extend(party(&wait.waiter));
        row.extend(party(&wait.holder));
        rows.push(row);
    }
    rows
}

/// Returns an index of a plan that has been dropped or made invisible, as `table.index`.
pub fn missing_index(plan: &PlanSample, schema: &InfoSchema) -> Option<String> {
    plan.reads.iter().find_map(|read| {
        let table = schema.permanent(&read.database, &read.table)?;
        let exists =
            |name: &&String| table.indexes.iter().any(|index| index.name == **name && !index.invisible);
        Some(format!("{}.{}", read.table, read.indexes.iter().find(|name| !exists(name))?))
    })
}
