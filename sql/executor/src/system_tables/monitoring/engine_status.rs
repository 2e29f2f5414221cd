//! The text of SHOW ENGINE INNODB STATUS: the last deadlock and the active transactions.
//!
//! Programs parse this text, so it keeps InnoDB's layout. Page numbers, OS thread handles and query ids are 0.

use rutile_expr::types::{FieldType, format};

use super::locks::{Snapshot, key_owner};
use super::{age_ms, host_of};
use crate::system_tables::datetime_from_ms;
use rutile_planner::context::StatementContext;

/// Maximum length of a statement in the text, in bytes.
const STATEMENT_BYTES_MAX: usize = 3000;

fn heading(title: &str) -> String {
    let rule = "-".repeat(title.len());
    format!("{rule}\n{title}\n{rule}\n")
}

/// Returns the current time in the session's time zone.
fn now(ctx: &StatementContext) -> String {
    let since_epoch = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
    format::to_text(&datetime_from_ms(since_epoch.as_millis() as i64, ctx), &FieldType::datetime(0))
}

/// Describes a transaction, its connection and its running statement.
fn transaction(id: u64, snapshot: &Snapshot<'_>, ctx: &StatementContext) -> String {
    let (thread, client, statement) = match snapshot.session(id).map(|session| &session.process) {
        Some(process) => {
            let client = format!("{} {} {}", host_of(&process.host), process.user, process.state);
            (process.id, client, process.info.as_deref().unwrap_or_default())
        }
        None => (0, "unknown unknown".to_owned(), "/* runs on another SQL server */"),
    };
    format!(
        "TRANSACTION {id}, ACTIVE {} sec\nMySQL thread id {thread}, OS thread handle 0, query id 0 {}\n{}\n",
        age_ms(id, ctx) / 1000,
        client.trim_end(),
        &statement[..statement.floor_char_boundary(STATEMENT_BYTES_MAX)],
    )
}

/// Describes the deadlock of which the statement's transaction is the victim, if any. It must be called before the
/// transaction is rolled back, while the other statements are still waiting.
pub fn deadlock_report(ctx: &StatementContext) -> Option<String> {
    let cycle = ctx.txn.active_transaction()?.take_deadlock();
    if cycle.is_empty() {
        return None;
    }
    let (snapshot, mut text) = (Snapshot::with_waits(Vec::new(), ctx), now(ctx) + "\n");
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
    Some(format!("{text}*** WE ROLL BACK TRANSACTION ({})\n", cycle.len()))
}

/// Returns the `Status` column of SHOW ENGINE INNODB STATUS.
pub fn engine_status(ctx: &StatementContext) -> String {
    let rule = "=".repeat(37);
    let mut text = format!("\n{rule}\n{} INNODB MONITOR OUTPUT\n{rule}\n", now(ctx));
    if let Some(deadlock) = ctx.environment.last_deadlock() {
        text.extend([heading("LATEST DETECTED DEADLOCK"), deadlock]);
    }
    text.extend([heading("TRANSACTIONS"), "LIST OF TRANSACTIONS FOR EACH SESSION:\n".to_owned()]);
    let snapshot = Snapshot::with_waits(Vec::new(), ctx);
    text.extend(snapshot.active().map(|(_, id, _)| format!("---{}", transaction(id, &snapshot, ctx))));
    text.push_str(&heading("END OF INNODB MONITOR OUTPUT"));
    text
}
