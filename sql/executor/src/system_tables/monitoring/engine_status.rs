//! The text of SHOW ENGINE INNODB STATUS: the last deadlock and the active transactions.
//!
//! Programs parse this text, so it keeps InnoDB's layout. Page numbers, OS thread handles and query ids
//! are 0.

use std::time::Duration;

use rutile_base::clock;
use rutile_monitor::lock_waits::{Outcome, Party, PastWait};
use rutile_types::{FieldType, format};

use super::locks::{Snapshot, key_owner};
use super::{age_ms, host_of};
use crate::context::{SessionInfo, StatementContext};
use crate::system_tables::cluster::{self, DeadlockReport, LastDeadlock, ListSessions};
use crate::system_tables::datetime_from_ms;

/// Maximum length of a statement in the text, in bytes.
const STATEMENT_BYTES_MAX: usize = 3000;

fn heading(title: &str) -> String {
    let rule = "-".repeat(title.len());
    format!("{rule}\n{title}\n{rule}\n")
}

/// Formats Unix milliseconds in the session's time zone.
fn time(ms: u64, ctx: &StatementContext) -> String {
    format::to_text(&datetime_from_ms(ms as i64, ctx), &FieldType::datetime(0))
}

/// Describes a transaction, its connection and its running statement.
fn transaction(id: u64, snapshot: &Snapshot<'_>, ctx: &StatementContext) -> String {
    let (thread, client, statement) = match snapshot.session(id).map(|session| &session.process) {
        Some(process) => {
            let client = format!("{} {} {}", host_of(&process.host), process.user, process.state);
            (process.id, client, process.info.as_deref().unwrap_or_default())
        }
        None => (0, "unknown unknown".to_owned(), "/* unknown */"),
    };
    format!(
        "TRANSACTION {id}, ACTIVE {} sec\nMySQL thread id {thread}, OS thread handle 0, query id 0 {}\n{}\n",
        age_ms(id, ctx) / 1000,
        client.trim_end(),
        &statement[..statement.floor_char_boundary(STATEMENT_BYTES_MAX)],
    )
}

/// Describes the deadlock of which the statement's transaction is the victim, if any, and returns its waits.
/// It must be called before the transaction is rolled back, while the other statements are still waiting.
pub async fn deadlock_report(ctx: &StatementContext) -> Option<(DeadlockReport, Vec<PastWait>)> {
    let cycle = ctx.txn.active_transaction()?.locker().take_deadlock();
    let victim = cycle.last()?.txn;
    let peers = ctx.catalog.as_ref()?.peers();
    let sessions = cluster::sessions_of(cycle.iter().map(|wait| wait.txn).collect(), peers).await;
    let snapshot = Snapshot::new(Vec::new(), sessions, ctx);
    let mut text = String::new();
    for (number, wait) in (1..).zip(&cycle) {
        let (index, database, table) = key_owner(&wait.key, ctx)
            .map_or(("?", "?", "?"), |owner| (owner.index, owner.database, owner.table.name.as_str()));
        text += &format!(
            "*** ({number}) TRANSACTION:\n{}\n*** ({number}) WAITING FOR THIS LOCK TO BE GRANTED:\nRECORD LOCKS space \
             id 0 page no 0 n bits 0 index {index} of table `{database}`.`{table}` trx id {} lock_mode {} waiting\n\n",
            transaction(wait.txn, &snapshot, ctx),
            wait.txn,
            snapshot.requested_mode(wait.txn),
        );
    }
    let at_ms = clock::now_ms();
    let party = |transaction: u64, describe: fn(&SessionInfo) -> Party| {
        snapshot.session(transaction).map_or(Party { transaction, ..Party::default() }, describe)
    };
    let waits = cycle.iter().map(|wait| PastWait {
        started_ms: at_ms,
        elapsed: Duration::from_millis(wait.wait_time),
        key: wait.key.to_vec(),
        waiter: party(wait.txn, SessionInfo::as_waiter),
        holder: party(wait.wait_for_txn, SessionInfo::as_holder),
        outcome: if wait.txn == victim { Outcome::DeadlockVictim } else { Outcome::Deadlock },
        deadlock: Some(victim),
    });
    let text = format!("{text}*** WE ROLL BACK TRANSACTION ({})\n", cycle.len());
    Some((DeadlockReport { at_ms, text }, waits.collect()))
}

/// Returns the `Status` column of SHOW ENGINE INNODB STATUS.
pub async fn engine_status(ctx: &StatementContext) -> String {
    let rule = "=".repeat(37);
    let mut text = format!("\n{rule}\n{} INNODB MONITOR OUTPUT\n{rule}\n", time(clock::now_ms(), ctx));
    let deadlocks = cluster::ask_all(LastDeadlock, ctx).await;
    if let Some(last) = deadlocks.into_iter().flatten().max_by_key(|deadlock| deadlock.at_ms) {
        text.extend([heading("LATEST DETECTED DEADLOCK"), time(last.at_ms, ctx) + "\n", last.text]);
    }
    text.extend([heading("TRANSACTIONS"), "LIST OF TRANSACTIONS FOR EACH SESSION:\n".to_owned()]);
    let snapshot = Snapshot::new(Vec::new(), cluster::sessions(ListSessions::default(), ctx).await, ctx);
    text.extend(snapshot.active().map(|(_, id, _)| format!("---{}", transaction(id, &snapshot, ctx))));
    text.push_str(&heading("END OF INNODB MONITOR OUTPUT"));
    text
}
