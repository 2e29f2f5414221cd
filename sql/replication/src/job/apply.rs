//! Applies the binary log. Each transaction of the copy holds whole transactions of the source, and the
//! position after them.
//!
//! A batch is whatever has arrived while the previous one was applied, so it is small when the copy has
//! caught up. A source transaction that is larger than a batch is sent in parts, and committed at its end.
//!
//! If the copy rejects a batch, the log is read again from the stored position and applied in a stricter
//! [`Order`]. A single transaction that fails in its exact order is tried once more by itself, with deferred
//! cascades, because a DELETE of several tables can log a child after the parent whose cascade has changed it.
//! If that fails too, the job stops.

use std::time::{Duration, Instant};

use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use rutile_schema::model::replica::{BinlogPosition, Hold, POSITION_VARIABLE};
use rutile_transfer::error::{Error, Result};
use rutile_transfer::remote::literal;

use super::batch::{Batch, Order, Step};
use super::binlog::{BEGINNING, Barrier, Feed, Item, refusal};
use super::context::Job;
use super::temporary::{self, Treatment};
use super::{accounts, copy, ddl, recopy};
use crate::binlog::statement::Changed;

/// Time for which a stricter order is kept.
const STRICT_TIME: Duration = Duration::from_secs(60);
const HOLD_INTERVAL: Duration = Duration::from_millis(10);

/// Applies the log until the job's position contains `until`, or else for ever. Returns whether it has met
/// anything that voids a part of an incomplete copy, or the definitions that were read for it.
pub async fn catch_up(job: &Job, until: Option<&BinlogPosition>) -> Result<bool> {
    let mut applier =
        Applier { job, until, strict: None, last_try: None, is_disturbed: false, stale: Vec::new() };
    while !until.is_some_and(|until| job.has_applied(until)) {
        let Some(Rejection { order, reason, end }) = applier.run().await? else { break };
        if let Some(refusal) = applier.last_try.take() {
            return Err(refusal);
        }
        let stricter = match order {
            Order::Deferred => Order::Netted,
            Order::Netted => Order::Exact,
            Order::Exact => {
                applier.last_try = Some(applier.refusal(&reason, end.as_ref()));
                continue;
            }
        };
        applier.strict = Some((stricter, Instant::now()));
    }
    if !applier.stale.is_empty() {
        job.targets(&applier.stale).await?;
    }
    Ok(applier.is_disturbed || !applier.stale.is_empty())
}

/// A batch that the copy has rejected.
struct Rejection {
    order: Order,
    reason: String,
    /// The position after it, unless it ends within a transaction.
    end: Option<BinlogPosition>,
}

struct Applier<'a> {
    job: &'a Job,
    until: Option<&'a BinlogPosition>,
    /// The order since the last rejection, and its time.
    strict: Option<(Order, Instant)>,
    /// The error for the next transaction, if that has been rejected in its exact order.
    last_try: Option<Error>,
    is_disturbed: bool,
    /// The tables with neither a key nor transactions that have changed during the copy.
    stale: Vec<Changed>,
}

impl Applier<'_> {
    /// Reads the log from the stored position, and applies it until it is done or a batch is rejected.
    async fn run(&mut self) -> Result<Option<Rejection>> {
        let job = self.job;
        let mut conn = job.connect().await?;
        // Nothing else writes to these tables, so locks would only cost round trips.
        conn.query_drop("SET rutile_txn_mode = 'optimistic'").await?;
        let targets = job.targets(&[]).await?;
        let mut can_defer = targets.schema.cascades_from_unique_keys;
        let mut feed = Feed::open(job, targets).await?;
        let mut session = Session { conn, is_open: false, has_writes: false };
        // `is_inside` says that a part of a source transaction has been applied.
        let mut is_inside = false;
        let mut order = Order::Netted;
        let mut rows = 0;
        loop {
            if !is_inside && self.until.is_some_and(|until| job.has_applied(until)) {
                return Ok(None);
            }
            feed.fill().await;
            if let Some(time_s) = feed.time_s() {
                job.progress.lock().time_s = Some(time_s);
            }
            // The hold is read after the items have arrived, so nothing that the source commits after it is
            // applied.
            let hold = match self.until {
                Some(until) => Some(Hold { until: Some(until.clone()) }),
                None => job.host.hold().await.map_err(Error::Connection)?,
            };
            let is_held = |position: &BinlogPosition| {
                hold.as_ref()
                    .is_some_and(|hold| hold.until.as_ref().is_none_or(|until| position.contains(until)))
            };
            if !is_inside && hold.is_some() && job.position().is_some_and(|position| is_held(&position)) {
                tokio::time::sleep(HOLD_INTERVAL).await;
                continue;
            }
            let is_last_try = self.last_try.is_some();
            order = match self.strict {
                _ if is_last_try && can_defer => Order::Deferred,
                Some((strict, since)) if since.elapsed() < STRICT_TIME => strict,
                Some(_) if is_inside => order,
                _ if can_defer => Order::Deferred,
                _ => Order::Netted,
            };
            let mut items = feed.take(|position| is_last_try || order == Order::Exact || is_held(position));
            let end = match items.pop() {
                Some(Item::Failed(error)) => return Err(error),
                Some(Item::Barrier(barrier)) => {
                    can_defer = self.pass(*barrier).await?.unwrap_or(can_defer);
                    is_inside = true;
                    continue;
                }
                Some(Item::Commit(position)) => Some(position),
                last => {
                    items.extend(last);
                    None
                }
            };
            let ends = items.iter().filter(|item| matches!(item, Item::Commit(_))).count() + 1;
            let steps = self.plan(items, order, &session, end.is_none(), &mut rows);
            match session.write(job, &steps, end.as_ref()).await {
                Err(Error::Import(reason)) => return Ok(Some(Rejection { order, reason, end })),
                result => result?,
            }
            is_inside = end.is_none();
            if !is_inside {
                self.last_try = None;
                job.progress.lock().position = end;
                let mut report = job.report.lock();
                report.applied_transactions += ends as u64;
                report.applied_rows += std::mem::take(&mut rows);
            }
        }
    }

    /// Returns the statements for items, and counts their rows. `continues` says that their transaction has
    /// more.
    fn plan(
        &mut self,
        items: Vec<Item>,
        order: Order,
        session: &Session,
        continues: bool,
        rows: &mut u64,
    ) -> Vec<Step> {
        // A savepoint ends the netting, so it is only set if it may be needed.
        let needs_savepoints = continues || items.iter().any(|item| matches!(item, Item::RollbackTo(_)));
        let mut batch = Batch::new(order);
        if !session.is_open {
            batch.add_statement("BEGIN".to_owned());
        }
        for item in items {
            match item {
                Item::Rows(changes) => {
                    *rows += changes.len() as u64;
                    for change in changes {
                        if !change.is_lenient || !change.table.key.is_empty() {
                            batch.add(change);
                            continue;
                        }
                        let table = Changed::Table(change.table.name.clone());
                        if !self.stale.contains(&table) {
                            self.stale.push(table);
                        }
                    }
                }
                Item::Begin { .. } if needs_savepoints => {
                    batch.add_statement(format!("SAVEPOINT s{BEGINNING}"))
                }
                Item::Savepoint(name) if needs_savepoints => {
                    batch.add_statement(format!("SAVEPOINT s{name}"))
                }
                Item::RollbackTo(name) => batch.add_statement(format!("ROLLBACK TO s{name}")),
                _ => {}
            }
        }
        batch.finish()
    }

    /// Applies a statement on definitions or accounts. After the former, returns whether deletions can be
    /// deferred.
    async fn pass(&mut self, barrier: Barrier) -> Result<Option<bool>> {
        let job = self.job;
        let Some(changed) = &barrier.changed else {
            let synced = job.progress.lock().accounts_position.clone();
            if job.is_copied() && !synced.is_some_and(|synced| synced.contains(&barrier.position)) {
                accounts::sync(job).await?;
            }
            return Ok(None);
        };
        let mut void = Vec::new();
        if job.is_copied() {
            match Box::pin(change_schema(job, &barrier, changed)).await {
                Err(Error::Import(reason)) => {
                    let reason = barrier.statement.failure(&reason);
                    return Err(self.refusal(&reason, Some(&barrier.position)));
                }
                result => result?,
            }
        } else {
            void = copy::changed_objects(job, &barrier.statement, changed).await?;
        }
        self.is_disturbed = true;
        let targets = job.targets(&void).await?;
        let can_defer = targets.schema.cascades_from_unique_keys;
        // A reader that has ended says so with its next item.
        let _ = barrier.reply.send(targets);
        Ok(Some(can_defer))
    }

    fn refusal(&self, reason: &str, end: Option<&BinlogPosition>) -> Error {
        match self.job.position() {
            Some(position) => refusal(&position, reason, end.filter(|_| self.job.is_copied())),
            None => Error::Import(reason.to_owned()),
        }
    }
}

/// Passes a schema change of the `changed` objects, once the initial copy is complete.
async fn change_schema(job: &Job, barrier: &Barrier, changed: &[Changed]) -> Result<()> {
    let statement = &barrier.statement;
    let treatment = if barrier.is_skipped {
        Treatment::Skip
    } else {
        temporary::treatment(job, statement, changed, barrier.subject).await?
    };
    if treatment == Treatment::Recopy {
        let changed = copy::changed_objects(job, statement, changed).await?;
        if !recopy::prepare_change(job, &changed).await? {
            return Err(temporary::request_recopy(job, &changed).await);
        }
        job.host.note(format!("copied its tables again instead of running {}", statement.excerpt()));
        return Ok(());
    }
    let is_redefined = recopy::prepare_change(job, changed).await?;
    if treatment == Treatment::Skip {
        return Ok(());
    }
    match ddl::apply(job, statement, changed, &barrier.id).await {
        Err(Error::Import(_)) if is_redefined => Ok(()),
        result => result,
    }
}

/// The session that applies rows.
struct Session {
    conn: Conn,
    is_open: bool,
    has_writes: bool,
}

impl Session {
    /// Runs statements in one round trip, and checks their results. With `end`, it then commits with that
    /// position.
    async fn write(&mut self, job: &Job, steps: &[Step], end: Option<&BinlogPosition>) -> Result<()> {
        self.has_writes |= steps.iter().any(|step| step.table.is_some());
        if !steps.is_empty() && (self.has_writes || end.is_none()) {
            self.is_open = true;
            execute(&mut self.conn, steps).await?;
        }
        let Some(end) = end else { return Ok(()) };
        let was_open = std::mem::take(&mut self.is_open);
        if std::mem::take(&mut self.has_writes) {
            let commit = format!("SET @{POSITION_VARIABLE} = {}; COMMIT", literal(&end.to_string()));
            return Ok(self.conn.query_drop(commit).await?);
        }
        if was_open {
            self.conn.query_drop("ROLLBACK").await?;
        }
        job.host.advance(end.clone()).await.map_err(Error::Connection)
    }
}

async fn execute(conn: &mut Conn, steps: &[Step]) -> Result<()> {
    let script = steps.iter().map(|step| step.sql.as_str()).collect::<Vec<_>>().join(";");
    let mut results = conn.query_iter(script).await?;
    for step in steps {
        let is_confirmed = step.is_confirmed(results.affected_rows(), &results.info());
        let reason = match results.next().await.map_err(Error::from) {
            Ok(_) if is_confirmed => continue,
            Ok(_) => "the copy lacks a row that the source has changed".to_owned(),
            Err(Error::Import(reason)) => reason,
            Err(error) => return Err(error),
        };
        let table = step.table.as_ref().map(|table| format!("{}: ", table.name));
        return Err(Error::Import(table.unwrap_or_default() + &reason));
    }
    Ok(results.drop_result().await?)
}
