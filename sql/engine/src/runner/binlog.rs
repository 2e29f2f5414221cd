//! The binary log as a statement sees it: its position, and the system variables that describe it.
//!
//! A transaction with a snapshot sees the position of that snapshot. Other statements see a position after
//! all earlier commits. Finding a position needs I/O, which binding cannot do, so a statement that reads
//! `@@gtid_executed` is planned a second time once the position is known.

use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use rutile_error::{Error, Result};
use rutile_executor::context::IsolationLevel;

use super::Runner;
use crate::instance::Instance;
use crate::transaction::OpenTransaction;
use crate::variables::VariableValue;
use rutile_binlog::service::{BASE_NAME, BinlogPosition};

/// The name of the variable that depends on the statement's position.
pub const GTID_EXECUTED: &str = "gtid_executed";

/// The value of `@@gtid_executed` for the statement that is being planned.
#[derive(Debug, Default)]
pub struct GtidExecuted {
    is_read: AtomicBool,
    value: Mutex<Option<String>>,
}

impl GtidExecuted {
    /// Records a read of the variable. Returns its value if that has been provided.
    pub(super) fn read(&self) -> Option<String> {
        self.is_read.store(true, Ordering::Relaxed);
        self.value.lock().clone()
    }

    /// Forgets the reads of earlier statements.
    pub(super) fn begin_statement(&self) {
        self.is_read.store(false, Ordering::Relaxed);
    }

    /// Provides the value for the next planning.
    pub(super) fn provide(&self, position: Option<BinlogPosition>) {
        *self.value.lock() = Some(position.map(|position| position.gtid_executed).unwrap_or_default());
        self.is_read.store(true, Ordering::Relaxed);
    }

    /// Ends a planning. Returns whether it has read the variable without a value.
    pub(super) fn was_missing(&self) -> bool {
        if !self.is_read.load(Ordering::Relaxed) {
            return false;
        }
        self.is_read.store(false, Ordering::Relaxed);
        self.value.lock().take().is_none()
    }
}

/// Returns the value of a variable that the cluster's log determines, without I/O. Returns `None` for other
/// variables, and for a variable such as `log_bin` while the log is off: its ordinary value then applies.
pub fn binlog_variable(instance: &Instance, name: &str) -> Option<VariableValue> {
    let binlog = &instance.binlog;
    let value = match name {
        "server_uuid" => return Some(VariableValue::text(binlog.server_uuid())),
        "rutile_binlog" => return Some(VariableValue::Bool(binlog.is_enabled())),
        "log_bin" | "log_replica_updates" | "log_slave_updates" => VariableValue::Bool(true),
        "gtid_mode" | "enforce_gtid_consistency" => VariableValue::text("ON"),
        "log_bin_basename" => VariableValue::text(BASE_NAME),
        "binlog_format" => VariableValue::text("ROW"),
        "binlog_row_image" => VariableValue::text("FULL"),
        GTID_EXECUTED => VariableValue::text(binlog.state().gtid_executed),
        "gtid_purged" => VariableValue::text(binlog.state().gtid_purged),
        _ => return None,
    };
    binlog.is_enabled().then_some(value)
}

impl Runner<'_> {
    /// Returns the position that the statement sees, or `None` if the log is off.
    ///
    /// Under table locks, a REPEATABLE READ transaction takes its snapshot now. Tools read the position,
    /// unlock the tables and only then read them.
    ///
    /// # Errors
    ///
    /// Fails if the snapshot is older than the log, the log has stopped or the statement is cancelled.
    pub async fn binlog_position(&mut self) -> Result<Option<BinlogPosition>> {
        let instance = self.frame.instance();
        let schema = instance.catalog.snapshot();
        if !schema.binlog_enabled() {
            return Ok(None);
        }
        if self.txn.has_locked_tables() {
            self.txn.open_implicitly(&self.frame.settings());
            if let Some(open) = &mut self.txn.open
                && open.isolation() == IsolationLevel::RepeatableRead
            {
                open.pin(
                    &instance.catalog,
                    instance.catalog.membership().lease(),
                    &schema,
                    &self.frame.locks,
                );
                open.take_snapshot(&self.frame.client).await?;
                open.activity.read = true;
                open.activity.uses_storage = true;
            }
        }
        let ts = match self.txn.open.as_ref().and_then(OpenTransaction::snapshot_ts) {
            Some(ts) => ts,
            None => instance.client.timestamp().await?,
        };
        match self.frame.cancel.run_until_cancelled(instance.binlog.position_at(ts)).await {
            None => Err(Error::QueryInterrupted),
            Some(Err(Error::NoBinaryLogging)) => Ok(None),
            Some(position) => position.map(Some),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn provided_value_serves_exactly_one_planning() {
        let gtids = GtidExecuted::default();
        assert!(!gtids.was_missing());
        assert_eq!(gtids.read(), None);
        assert!(gtids.was_missing());
        gtids.provide(None);
        assert_eq!(gtids.read(), Some(String::new()));
        assert!(!gtids.was_missing());
        assert_eq!(gtids.read(), None);
    }
}
