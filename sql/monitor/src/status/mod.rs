//! Status counters, as in SHOW STATUS, and table I/O counts.
//!
//! Each session counts in its own [`StatusCounters`], so counting causes no contention. A global value is the
//! sum over the current sessions and those that have ended.

mod commands;

use std::ops::{Index, IndexMut};
use std::sync::LazyLock;

use ahash::AHashMap;
use rutile_base::stage::{ExecutionStage, IoTarget, TableIo};

pub use self::commands::command_counter;
use crate::Execution;

const ER_LOCK_WAIT_TIMEOUT: u16 = 1205;
const ER_LOCK_DEADLOCK: u16 = 1213;
const ER_QUERY_TIMEOUT: u16 = 3024;

macro_rules! counters {
    ($($name:ident)*) => {
        /// A status variable that each session counts. `ComSelect` is `Com_select`.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Counter { $($name),* }

        const VARIANTS: &[&str] = &[$(stringify!($name)),*];
    };
}

counters! {
    BytesReceived BytesSent ComAdminCommands ComAlterDb ComAlterEvent ComAlterFunction ComAlterProcedure
    ComAlterResourceGroup ComAlterTable ComAlterUser ComAlterUserDefaultRole ComAnalyze ComBegin ComCallProcedure
    ComChangeDb ComChangeReplFilter ComChangeReplicationSource
    ComCheck ComChecksum ComCommit ComCreateDb ComCreateEvent ComCreateFunction ComCreateIndex
    ComCreateProcedure ComCreateResourceGroup ComCreateRole ComCreateSpatialReferenceSystem ComCreateTable
    ComCreateTrigger ComCreateUser ComCreateView ComDeallocSql ComDelete ComDeleteMulti ComDo ComDropDb ComDropEvent
    ComDropFunction ComDropIndex ComDropProcedure ComDropResourceGroup ComDropRole ComDropSpatialReferenceSystem
    ComDropTable ComDropTrigger ComDropUser ComDropView ComEmptyQuery ComExecuteSql ComFlush ComGetDiagnostics
    ComGrant ComGrantRoles ComHaClose ComHaOpen ComHaRead ComHelp ComInsert ComInsertSelect ComKill ComLoad
    ComLockTables ComOptimize ComPrepareSql ComPurge ComPurgeBeforeDate ComReleaseSavepoint ComRenameTable
    ComRenameUser ComRepair ComReplace ComReplaceSelect ComReplicaStart ComReplicaStop
    ComReset ComResignal ComRevoke ComRevokeRoles ComRollback
    ComRollbackToSavepoint ComSavepoint ComSelect ComSetOption ComSetPassword ComSetResourceGroup ComSetRole
    ComShowBinaryLogStatus ComShowBinlogEvents ComShowBinlogs ComShowCharsets ComShowCollations ComShowCreateDb
    ComShowCreateEvent ComShowCreateFunc ComShowCreateProc ComShowCreateTable ComShowCreateTrigger ComShowCreateUser
    ComShowDatabases ComShowEngineStatus ComShowErrors ComShowEvents ComShowFields ComShowFunctionStatus
    ComShowGrants ComShowKeys ComShowOpenTables ComShowPlugins ComShowPrivileges ComShowProcedureStatus
    ComShowProcesslist ComShowProfile ComShowProfiles ComShowReplicaStatus ComShowReplicas ComShowStatus
    ComShowStorageEngines ComShowTableStatus ComShowTables ComShowTriggers ComShowVariables ComShowWarnings ComSignal
    ComStmtClose ComStmtExecute ComStmtFetch ComStmtPrepare ComStmtReset ComStmtSendLongData ComTruncate
    ComUnlockTables ComUpdate ComUpdateMulti ComXaCommit ComXaEnd ComXaPrepare ComXaRecover ComXaRollback ComXaStart
    CreatedTmpTables HandlerCommit HandlerDelete HandlerReadFirst HandlerReadKey HandlerReadNext HandlerReadRndNext
    HandlerRollback HandlerSavepoint HandlerSavepointRollback HandlerUpdate HandlerWrite InnodbRowsRead
    MaxExecutionTimeExceeded Queries Questions RutileDeadlocks RutileLockWaitTimeouts RutileLostLocks SelectFullJoin
    SelectFullRangeJoin SelectRange SelectScan SortRange SortRows SortScan
}

/// The names of the status variables, in the order of [`Counter`].
static NAMES: LazyLock<Vec<String>> = LazyLock::new(|| {
    let name = |variant: &&str| {
        let mut name = variant[..1].to_owned();
        for letter in variant[1..].chars() {
            name.extend(letter.is_ascii_uppercase().then_some('_'));
            name.push(letter.to_ascii_lowercase());
        }
        name
    };
    VARIANTS.iter().map(name).collect()
});

/// Returns the kind of statement that a `Com_*` counter counts, such as `create_table`.
pub fn statement_kind(command: Option<Counter>) -> &'static str {
    command.map_or("other", |command| NAMES[command as usize].trim_start_matches("Com_"))
}

/// Returns the names of MySQL's status variables for things that Rutile does not have. Their value is
/// always 0.
pub fn not_applicable() -> impl Iterator<Item = &'static str> {
    include_str!("not_applicable.txt").split_ascii_whitespace()
}

/// Operation counts by table and index.
pub type TableIoCounts = AHashMap<IoTarget, TableIo>;

/// The number of statements that have used each table or partition, by its id. A statement counts once for each
/// index.
pub type RecentUses = AHashMap<i64, u64>;

/// A session's use of a table or index.
#[derive(Debug, Clone, Copy, Default)]
struct TargetCounts {
    io: TableIo,
    /// The number of statements since [`StatusCounters::take_recent_uses`].
    recent_uses: u64,
}

/// The counters of a session, or their sum over several sessions.
#[derive(Debug, Clone)]
pub struct StatusCounters {
    values: [u64; VARIANTS.len()],
    /// `Sort_rows` and `Created_tmp_tables` at the end of the last statement.
    attributed: (u64, u64),
    targets: AHashMap<IoTarget, TargetCounts>,
    /// Whether any of `targets` has recent uses.
    has_recent_uses: bool,
}

impl Default for StatusCounters {
    fn default() -> StatusCounters {
        let values = [0; VARIANTS.len()];
        StatusCounters { values, attributed: (0, 0), targets: AHashMap::new(), has_recent_uses: false }
    }
}

impl Index<Counter> for StatusCounters {
    type Output = u64;

    fn index(&self, counter: Counter) -> &u64 {
        &self.values[counter as usize]
    }
}

impl IndexMut<Counter> for StatusCounters {
    fn index_mut(&mut self, counter: Counter) -> &mut u64 {
        &mut self.values[counter as usize]
    }
}

impl StatusCounters {
    /// Returns the name and value of each counter.
    pub fn list(&self) -> impl Iterator<Item = (&'static str, u64)> {
        NAMES.iter().map(String::as_str).zip(self.values)
    }

    /// Adds the counters of `other`, except for its table I/O.
    pub fn add_counters(&mut self, other: &StatusCounters) {
        self.values.iter_mut().zip(&other.values).for_each(|(total, value)| *total += value);
    }

    /// Counts a statement that starts, whether a client or a stored program runs it.
    pub fn count_command(&mut self, command: Option<Counter>) {
        self[Counter::Queries] += 1;
        let Some(command) = command else { return };
        self[command] += 1;
        let handler = match command {
            Counter::ComCommit => Counter::HandlerCommit,
            Counter::ComRollback => Counter::HandlerRollback,
            Counter::ComSavepoint => Counter::HandlerSavepoint,
            Counter::ComRollbackToSavepoint => Counter::HandlerSavepointRollback,
            _ => return,
        };
        self[handler] += 1;
    }

    /// Counts a client's statement that has ended.
    pub fn count_execution(&mut self, execution: &Execution, uses_tables: bool) {
        let outcome = if execution.error == 0 { Counter::HandlerCommit } else { Counter::HandlerRollback };
        self[outcome] += u64::from(uses_tables);
        match execution.error {
            ER_LOCK_WAIT_TIMEOUT => self[Counter::RutileLockWaitTimeouts] += 1,
            ER_LOCK_DEADLOCK if execution.is_lock_lost => self[Counter::RutileLostLocks] += 1,
            ER_LOCK_DEADLOCK => self[Counter::RutileDeadlocks] += 1,
            ER_QUERY_TIMEOUT => self[Counter::MaxExecutionTimeExceeded] += 1,
            _ => {}
        }
    }

    /// Counts the operations of a statement on a table or index.
    pub fn count_io(&mut self, target: IoTarget, io: TableIo) {
        // The first row of a search counts as the search itself.
        let is_table_scan = io.scans > 0 && target.index.is_none();
        let next = if is_table_scan { Counter::HandlerReadRndNext } else { Counter::HandlerReadNext };
        self[next] += io.fetches.saturating_sub(io.searches);
        self[Counter::HandlerReadKey] += io.searches;
        self[Counter::HandlerReadFirst] += io.scans;
        self[Counter::InnodbRowsRead] += io.fetches;
        self[Counter::HandlerWrite] += io.inserts;
        self[Counter::HandlerUpdate] += io.updates;
        self[Counter::HandlerDelete] += io.deletes;
        let counts = self.targets.entry(target).or_default();
        counts.io += io;
        counts.recent_uses += 1;
        self.has_recent_uses = true;
    }

    /// Adds the operations on each table and index to `totals`.
    pub fn add_table_io_to(&self, totals: &mut TableIoCounts) {
        for (target, counts) in &self.targets {
            *totals.entry(*target).or_default() += counts.io;
        }
    }

    /// Adds the uses of tables since the last call to `totals`.
    pub fn take_recent_uses(&mut self, totals: &mut RecentUses) {
        if !std::mem::take(&mut self.has_recent_uses) {
            return;
        }
        for (target, counts) in self.targets.iter_mut().filter(|(_, counts)| counts.recent_uses > 0) {
            *totals.entry(target.table).or_default() += std::mem::take(&mut counts.recent_uses);
        }
    }

    /// Records in `execution` the sorted rows and temporary tables that were counted since the last call.
    pub fn attribute_work(&mut self, execution: &mut Execution) {
        let counted = (self[Counter::SortRows], self[Counter::CreatedTmpTables]);
        let (rows_sorted, tmp_tables) = std::mem::replace(&mut self.attributed, counted);
        execution.rows_sorted = counted.0 - rows_sorted;
        execution.tmp_tables = counted.1 - tmp_tables;
    }

    /// Takes over the work that the operators have counted in `stage`.
    pub fn collect(&mut self, stage: &ExecutionStage) {
        self[Counter::SortRows] += stage.take_sorted();
        stage.drain_io(|target, io| self.count_io(target, io));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_have_the_names_of_status_variables() {
        let mut counters = StatusCounters::default();
        counters.count_command(Some(Counter::ComRollbackToSavepoint));
        let counted: Vec<_> =
            counters.list().filter(|(_, value)| *value == 1).map(|(name, _)| name).collect();
        assert_eq!(counted, ["Com_rollback_to_savepoint", "Handler_savepoint_rollback", "Queries"]);
        assert!(not_applicable().all(|name| counters.list().all(|(other, _)| other != name)));
    }

    #[test]
    fn reads_are_counted_by_access_method() {
        let stage = ExecutionStage::default();
        let mut counters = StatusCounters::default();
        let rows = IoTarget { table: 1, index: None };
        let index = IoTarget { table: 1, index: Some(1) };
        stage.count_io(rows, |io| io.scans += 1);
        stage.add_fetched(rows, 10);
        stage.count_io(index, |io| io.searches += 1);
        stage.add_fetched(index, 3);
        counters.collect(&stage);
        counters.collect(&stage);
        let reads = [Counter::HandlerReadRndNext, Counter::HandlerReadKey, Counter::HandlerReadNext];
        assert_eq!(reads.map(|counter| counters[counter]), [10, 1, 2]);
        assert_eq!(counters.targets[&index].io.fetches, 3);
        let mut uses = RecentUses::new();
        counters.take_recent_uses(&mut uses);
        counters.take_recent_uses(&mut uses);
        assert_eq!(uses, RecentUses::from([(1, 2)]));
    }
}
