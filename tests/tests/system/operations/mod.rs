//! End-to-end tests of operational tasks: backup, upgrade, security, migration and the console.

mod backup;
mod binlog;
mod console;
mod containers;
mod deploy;
mod export;
mod import_mariadb;
mod late_commit;
pub(crate) mod machines;
mod maintenance;
mod migrate;
mod migrate_check;
mod migrate_replay;
mod migrate_verify;
mod name_case;
mod port_fuzz;
mod preferred_node;
mod readiness;
mod recover;
mod releases;
mod reserved_keys;
mod rolling_upgrade;
mod runbooks;
mod security;
mod stop_all_upgrade;
mod tikv_compat;
mod tikv_transactions;
