//! Statements that the session executes itself, without a plan.

pub(crate) mod accounts;
pub(crate) mod admin;
pub(crate) mod analyze;
pub(crate) mod bindings;
pub mod binlog;
pub(crate) mod create_select;
pub(crate) mod globals;
pub(crate) mod handler;
pub(crate) mod maintenance;
pub(crate) mod set;
pub(crate) mod table_locks;
pub(crate) mod xa;
