//! SHOW TRANSACTIONS and FLASHBACK TRANSACTION. A transaction's ID is its start timestamp.
//!
//! Both read the old versions with a change feed (`feed`). The executor's [`Reversal`] writes or previews the
//! previous rows. See "Undoing a transaction" in `docs/internals/change-feed.md`.

mod feed;

use std::collections::HashMap;
use std::sync::Arc;

use rutile_auth::Privileges;
use rutile_catalog::history::format_timestamp;
use rutile_client::{SpillConfig, TxnMode, TxnOptions};
use rutile_error::{Error, Result};
use rutile_executor::context::{IsolationLevel, StatementContext, StatementTxn};
use rutile_executor::system_tables::cluster::{self, ListOrigins};
use rutile_executor::system_tables::diagnosis::may_read;
use rutile_executor::system_tables::{opt_string, string, uint};
use rutile_executor::writer::reversal::{Obstacle, Reversal, ReversalReport};
use rutile_parser::ast::{Expr, ObjectName, Undo};
use rutile_planner::binder::bind_all_rules;
use rutile_proto::ids::Timestamp;
use rutile_schema::model::TableKind;
use rutile_types::Datum;

use super::{Caller, QueryResult, history};
use crate::runner::{Frame, StatementRequest};
use crate::show::ShowResult;
use crate::transaction::TransactionState;

/// Number of transactions in a list, and of rows per table in a preview, without LIMIT.
const DEFAULT_LIMIT: u64 = 100;
/// Number of obstacles at which a preview stops, unless its LIMIT is higher.
const LISTED_OBSTACLES_MIN: usize = 100;
/// Number of the newest transactions in a list whose accounts and statements are looked up.
const ORIGINS_MAX: usize = 10_000;
/// Approximate memory usage of a result row, without its longer texts.
const RESULT_ROW_BYTES: usize = 512;

/// Runs SHOW TRANSACTIONS or FLASHBACK TRANSACTION.
pub(super) async fn execute(
    caller: &mut Caller<'_>,
    undo: &Undo,
    request: &StatementRequest,
) -> Result<QueryResult> {
    if caller.frame.client.is_on_tikv() {
        return Err(Error::not_supported(match undo {
            Undo::List { .. } => "SHOW TRANSACTIONS on TiKV",
            Undo::Preview { .. } | Undo::Apply { .. } => "FLASHBACK TRANSACTION on TiKV",
        }));
    }
    let ctx = caller.statement_context(request, false);
    let result = match *undo {
        Undo::List { ref table, ref since, limit } => {
            Box::pin(list(caller, table, since.as_ref(), limit.unwrap_or(DEFAULT_LIMIT), &ctx)).await?
        }
        Undo::Preview { id, skips_conflicts, limit } => {
            let limit = usize::try_from(limit.unwrap_or(DEFAULT_LIMIT)).unwrap_or(usize::MAX);
            let (reversal, obstacles) = Box::pin(feed::find(caller.frame, id, skips_conflicts, &ctx)).await?;
            if obstacles.is_empty() {
                let report = Box::pin(try_out(caller.frame, &reversal, limit, request)).await?;
                preview(Some(&reversal), report, limit, &ctx)?
            } else {
                // After these obstacles, the rows may hold values that the account has never been allowed to
                // read.
                preview(None, ReversalReport { obstacles, ..ReversalReport::default() }, limit, &ctx)?
            }
        }
        Undo::Apply { id, skips_conflicts } => {
            let (reversal, obstacles) = Box::pin(feed::find(caller.frame, id, skips_conflicts, &ctx)).await?;
            if let Some(obstacle) = obstacles.into_iter().next() {
                return Err(obstacle.into_error(id));
            }
            let done = caller.runner().reverse(&reversal, request).await?;
            return Ok(QueryResult::Ok(caller.effects_ok(&done)));
        }
    };
    Ok(caller.output_to_result(result.output()?, ctx))
}

/// Lists the transactions that have changed a table, newest first.
async fn list(
    caller: &mut Caller<'_>,
    name: &ObjectName,
    since: Option<&Expr>,
    limit: u64,
    ctx: &StatementContext,
) -> Result<ShowResult> {
    let instance = Arc::clone(caller.frame.instance());
    let schema = instance.catalog.snapshot();
    let db = ctx.database_of(name)?;
    if ctx.schema.temporary(db, &name.name).is_some() {
        return Err(Error::not_supported("SHOW TRANSACTIONS for a temporary table"));
    }
    let missing = || Error::NoSuchTable { db: db.to_owned(), table: name.name.clone() };
    let id = schema.permanent(db, &name.name).ok_or_else(missing)?.id;
    let Some((database, table)) = schema.table_by_id(id).filter(|(_, table)| table.kind == TableKind::Base)
    else {
        return Err(Error::WrongObject { name: format!("{db}.{}", name.name), expected: "BASE TABLE" });
    };
    let mut start = Timestamp::ZERO;
    if let Some(since) = since {
        let wall_ms = history::wall_ms_of(caller, since, ctx).await?;
        start = history::timestamp_at(&instance.client, wall_ms).await?;
    }
    let now = instance.client.timestamp().await?;
    let held = feed::hold(&instance, Timestamp(start.0.saturating_sub(1)), now).await?;
    if since.is_some() && held.ts() >= start {
        let earliest = format_timestamp(held.ts(), &ctx.eval.time_zone);
        let reason = format!("SINCE is outside the history retention; the list begins at '{earliest}'");
        ctx.eval.warn(&Error::InvalidAsOfTimestamp { reason });
    }
    let limit = usize::try_from(limit).unwrap_or(usize::MAX);
    let access = caller.frame.identity.security_context();
    let horizon = feed::horizon(&access, held.ts(), now, &instance).await?;
    if since.is_some() && horizon > held.ts() {
        ctx.eval.warn(&Error::BeforePrivileges { account: access.account.to_string() });
    }
    let commits =
        feed::recent(&instance, (&**database, &**table), (horizon, now), limit, &access, ctx).await?;
    let mut origins = HashMap::new();
    if access.has_global(Privileges::PROCESS) && !commits.is_empty() {
        let transactions = commits.iter().take(ORIGINS_MAX).map(|commit| commit.start_ts.0).collect();
        let found = cluster::list_all(ListOrigins { transactions }, ctx).await;
        origins.extend(found.into_iter().map(|origin| (origin.transaction, origin)));
    }
    let with_literals = may_read(&access, "performance_schema", "events_statements_history");
    let row = |commit: &feed::Commit| {
        let counts = commit.counts;
        let origin = origins.get(&commit.start_ts.0);
        vec![
            uint(commit.start_ts.0),
            string(format_timestamp(commit.commit_ts, &ctx.eval.time_zone)),
            uint(counts.inserted),
            uint(counts.updated),
            uint(counts.deleted),
            opt_string(origin.map(|origin| &origin.account)),
            opt_string(origin.and_then(|origin| origin.text(with_literals))),
        ]
    };
    Ok(ShowResult::empty("Id:n Commit_time:32 Inserted:n Updated:n Deleted:n Account:288 Statement:text")
        .with_rows(commits.iter().map(row).collect()))
}

/// Writes a reversal in an optimistic transaction of its own, which is discarded. Nothing is locked or sent
/// to the stores, so it needs no write privileges.
async fn try_out(
    frame: &Frame,
    reversal: &Reversal,
    limit: usize,
    request: &StatementRequest,
) -> Result<ReversalReport> {
    let options = TxnOptions {
        mode: TxnMode::Optimistic,
        spill: Some(SpillConfig::default()),
        ..TxnOptions::default()
    };
    let isolation = IsolationLevel::RepeatableRead;
    let txn = StatementTxn::explicit(frame.client.clone(), Arc::default(), options, isolation, false, true);
    let ctx = frame.context(&TransactionState::default(), txn, request, false);
    let rules = bind_all_rules(reversal.tables.iter().map(|changed| &changed.table), ctx.bind_context(&[]))?;
    let _ = ctx.rules.set(rules);
    let listed_max = limit.max(LISTED_OBSTACLES_MIN);
    let report = ctx.cancel.run_until_cancelled(reversal.write(&ctx, listed_max, listed_max)).await;
    if let Some(txn) = ctx.txn.active_transaction() {
        txn.rollback().await?;
    }
    report.ok_or(Error::QueryInterrupted)?
}

/// Builds a preview: the verdict, the obstacles or the skipped conflicts, the row counts, and the first `limit`
/// rows of each table.
fn preview(
    reversal: Option<&Reversal>,
    report: ReversalReport,
    limit: usize,
    ctx: &StatementContext,
) -> Result<ShowResult> {
    let is_possible = report.obstacles.is_empty();
    let verdict = match report.skipped_count {
        _ if !is_possible => "cannot be undone".to_owned(),
        0 => "can be undone".to_owned(),
        1 => "can be undone, except for 1 row".to_owned(),
        count => format!("can be undone, except for {count} rows"),
    };
    let null = || Datum::Null;
    let mut rows = vec![vec![string("verdict"), null(), null(), null(), null(), string(verdict)]];
    // Beside obstacles, all rows of the transaction are listed as its changes, and none is skipped.
    let (kind, listed) =
        if is_possible { ("skipped", report.skipped) } else { ("obstacle", report.obstacles) };
    for Obstacle { table, key, reason } in listed {
        rows.push(vec![string(kind), opt_string(table), null(), null(), opt_string(key), string(reason)]);
    }
    let result = ShowResult::empty("Kind:16 Table:129 Action:16 Rows:n Key:text Details:text");
    let Some(reversal) = reversal else { return Ok(result.with_rows(rows)) };
    let changes = if is_possible { &report.reversed } else { &reversal.changes };
    for changed in &reversal.tables {
        let counts = changes.counts(&changed.table);
        for (action, count) in
            [("delete", counts.inserted), ("update", counts.updated), ("insert", counts.deleted)]
        {
            if count > 0 {
                let name = string(changed.name());
                rows.push(vec![string("table"), name, string(action), uint(count), null(), null()]);
            }
        }
    }
    let mut memory = ctx.memory.reserve();
    for changed in &reversal.tables {
        let table = &*changed.table;
        let mut left = limit;
        let mut pages = changes.pages(table);
        while left > 0
            && let Some(mut page) = pages.next(&ctx.eval)?
        {
            ctx.check_cancelled()?;
            page.truncate(left);
            left -= page.len();
            for row in page {
                let key = row.describe_key(table, &ctx.eval);
                let values = row.describe_values(table, &ctx.eval);
                memory.grow(RESULT_ROW_BYTES + 2 * (key.len() + values.len()))?;
                let name = string(changed.name());
                let action = string(row.action());
                rows.push(vec![string("row"), name, action, null(), string(key), string(values)]);
            }
        }
    }
    Ok(result.with_rows(rows))
}
