//! The keys and modes of metadata locks, with MySQL's compatibility and priority matrices (`sql/mdl.cc`).

use std::sync::Arc;

use rutile_parser::NameCase;
use serde::{Deserialize, Serialize};

/// The object of a lock. Statements that take several strong locks take them in the order of this type.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum LockKey {
    /// All changes to data or definitions.
    Global,
    /// All changes to definitions and accounts.
    Backup,
    /// The definitions in a database, by the [key](NameCase::database_key) of its name.
    Schema(Arc<str>),
    /// The name of a table or view, which need not exist. See [`LockKey::table`].
    Table(Arc<str>),
    /// All commits of transactions that have written.
    Commit,
}

impl LockKey {
    /// Returns the key of a database.
    pub fn schema(case: NameCase, database: &str) -> LockKey {
        LockKey::Schema(Arc::from(&*case.database_key(database)))
    }

    /// Returns the key of a table: the keys of both names, separated by NUL.
    pub fn table(case: NameCase, database: &str, table: &str) -> LockKey {
        let name = [&*case.database_key(database), "\0", &*case.table_key(database, table)].concat();
        LockKey::Table(name.into())
    }

    /// Returns the database and the name of a table.
    pub fn table_name(&self) -> Option<(&str, &str)> {
        match self {
            LockKey::Table(name) => name.split_once('\0'),
            _ => None,
        }
    }

    /// Returns the `OBJECT_TYPE` in `performance_schema.metadata_locks`.
    pub fn object_type(&self) -> &'static str {
        match self {
            LockKey::Global => "GLOBAL",
            LockKey::Backup => "BACKUP LOCK",
            LockKey::Schema(_) => "SCHEMA",
            LockKey::Table(_) => "TABLE",
            LockKey::Commit => "COMMIT",
        }
    }

    /// Returns the state in the process list of a session that waits for this key.
    pub fn wait_state(&self) -> &'static str {
        match self {
            LockKey::Global => "Waiting for global read lock",
            LockKey::Backup => "Waiting for backup lock",
            LockKey::Schema(_) => "Waiting for schema metadata lock",
            LockKey::Table(_) => TABLE_WAIT_STATE,
            LockKey::Commit => "Waiting for commit lock",
        }
    }
}

pub const TABLE_WAIT_STATE: &str = "Waiting for table metadata lock";

/// The mode of a lock. *Weak* modes are compatible with each other; the others are *strong*.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum LockMode {
    /// Weak. On a key that is not a table: the holder makes changes in that scope.
    IntentionExclusive,
    /// On a key that is not a table: no other owner makes changes in that scope.
    SharedScope,
    /// Weak. The table keeps its definition.
    Shared,
    /// Weak. The holder reads rows.
    SharedRead,
    /// Weak. The holder writes rows.
    SharedWrite,
    /// The holder prepares a schema change.
    SharedUpgradable,
    /// The holder starts or reveals an online schema change. It takes the place of MySQL's upgrade to
    /// `Exclusive`, but admits readers and writers.
    OnlineChange,
    /// `LOCK TABLES … READ`.
    SharedReadOnly,
    /// The holder keeps writers out, as the first step to an exclusive lock.
    SharedNoWrite,
    /// `LOCK TABLES … WRITE`.
    SharedNoReadWrite,
    /// The holder creates, drops, renames or redefines the object.
    Exclusive,
}

impl LockMode {
    pub fn is_strong(self) -> bool {
        use LockMode::*;
        !matches!(self, IntentionExclusive | Shared | SharedRead | SharedWrite)
    }

    /// Returns the modes that others cannot hold at the same time.
    fn conflicts(self) -> &'static [LockMode] {
        use LockMode::*;
        match self {
            IntentionExclusive => &[SharedScope, Exclusive],
            SharedScope => &[IntentionExclusive, Exclusive],
            Shared => &[Exclusive],
            SharedRead => &[SharedNoReadWrite, Exclusive],
            SharedWrite => &[SharedReadOnly, SharedNoWrite, SharedNoReadWrite, Exclusive],
            SharedUpgradable => {
                &[SharedUpgradable, OnlineChange, SharedNoWrite, SharedNoReadWrite, Exclusive]
            }
            OnlineChange => {
                &[SharedUpgradable, OnlineChange, SharedReadOnly, SharedNoWrite, SharedNoReadWrite, Exclusive]
            }
            SharedReadOnly => &[SharedWrite, OnlineChange, SharedNoReadWrite, Exclusive],
            SharedNoWrite => {
                &[SharedWrite, SharedUpgradable, OnlineChange, SharedNoWrite, SharedNoReadWrite, Exclusive]
            }
            SharedNoReadWrite => &[
                SharedRead,
                SharedWrite,
                SharedUpgradable,
                OnlineChange,
                SharedReadOnly,
                SharedNoWrite,
                SharedNoReadWrite,
                Exclusive,
            ],
            Exclusive => &LockMode::ALL,
        }
    }

    pub const ALL: [LockMode; 11] = {
        use LockMode::*;
        [
            IntentionExclusive,
            SharedScope,
            Shared,
            SharedRead,
            SharedWrite,
            SharedUpgradable,
            OnlineChange,
            SharedReadOnly,
            SharedNoWrite,
            SharedNoReadWrite,
            Exclusive,
        ]
    };

    pub fn conflicts_with(self, other: LockMode) -> bool {
        self.conflicts().contains(&other)
    }

    /// Returns whether a request in this mode queues behind a request in mode `waiting`, even if the waiting
    /// request came later.
    pub fn yields_to(self, waiting: LockMode) -> bool {
        use LockMode::*;
        match waiting {
            Exclusive => !matches!(self, OnlineChange | Exclusive),
            SharedNoReadWrite => matches!(self, SharedRead | SharedWrite | SharedReadOnly),
            SharedNoWrite => self == SharedWrite,
            SharedWrite | OnlineChange => self == SharedReadOnly,
            SharedScope => self == IntentionExclusive,
            IntentionExclusive | Shared | SharedRead | SharedUpgradable | SharedReadOnly => false,
        }
    }

    /// Returns whether the holder of this mode gets `other` without waiting.
    pub fn covers(self, other: LockMode) -> bool {
        other.conflicts().iter().all(|mode| self.conflicts_with(*mode))
    }

    /// Returns the `LOCK_TYPE` in `performance_schema.metadata_locks`.
    pub fn name(self) -> &'static str {
        match self {
            LockMode::IntentionExclusive => "INTENTION_EXCLUSIVE",
            LockMode::SharedScope | LockMode::Shared => "SHARED",
            LockMode::SharedRead => "SHARED_READ",
            // Beside `SHARED_UPGRADABLE`, this shows what an online change waits for, and what waits for it.
            LockMode::SharedWrite | LockMode::OnlineChange => "SHARED_WRITE",
            LockMode::SharedUpgradable => "SHARED_UPGRADABLE",
            LockMode::SharedReadOnly => "SHARED_READ_ONLY",
            LockMode::SharedNoWrite => "SHARED_NO_WRITE",
            LockMode::SharedNoReadWrite => "SHARED_NO_READ_WRITE",
            LockMode::Exclusive => "EXCLUSIVE",
        }
    }
}

/// A key and a mode.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LockRequest {
    pub key: LockKey,
    pub mode: LockMode,
}

impl LockRequest {
    /// The lock of every statement that may change something.
    pub const WRITE: LockRequest = LockRequest { key: LockKey::Global, mode: LockMode::IntentionExclusive };
    /// The lock of every statement that changes definitions or accounts.
    pub const DEFINE: LockRequest = LockRequest { key: LockKey::Backup, mode: LockMode::IntentionExclusive };
    /// The lock under which a transaction that has written commits.
    pub const COMMIT: LockRequest = LockRequest { key: LockKey::Commit, mode: LockMode::IntentionExclusive };
    /// The lock of `LOCK INSTANCE FOR BACKUP`.
    pub const BACKUP: LockRequest = LockRequest { key: LockKey::Backup, mode: LockMode::SharedScope };
    /// The locks of `FLUSH TABLES WITH READ LOCK`.
    pub const GLOBAL_READ: [LockRequest; 2] = [
        LockRequest { key: LockKey::Global, mode: LockMode::SharedScope },
        LockRequest { key: LockKey::Commit, mode: LockMode::SharedScope },
    ];

    /// Returns a request for the name of a table.
    pub fn table(case: NameCase, database: &str, table: &str, mode: LockMode) -> LockRequest {
        LockRequest { key: LockKey::table(case, database, table), mode }
    }

    /// Returns whether a session that waits for this lock is spared in a deadlock, as long as there is a
    /// session that only reads or writes rows (`MDL_ticket::get_deadlock_weight` in MySQL).
    pub fn is_costly_victim(&self) -> bool {
        self.key == LockKey::Global || self.mode.is_strong() && self.mode != LockMode::SharedScope
    }

    /// Returns the `LOCK_DURATION` in `performance_schema.metadata_locks`.
    pub fn duration(&self) -> &'static str {
        match (&self.key, self.mode) {
            (LockKey::Global, LockMode::IntentionExclusive) => "STATEMENT",
            (LockKey::Commit, _) | (_, LockMode::SharedScope | LockMode::Shared) => "EXPLICIT",
            _ => "TRANSACTION",
        }
    }
}
