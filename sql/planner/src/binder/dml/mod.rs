//! Binds INSERT, REPLACE, UPDATE and DELETE statements.

pub(crate) mod delete;
pub(crate) mod insert;
pub(crate) mod update;
pub(crate) mod view_check;
