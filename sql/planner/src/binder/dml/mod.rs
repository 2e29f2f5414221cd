//! Binds INSERT, REPLACE, UPDATE, DELETE and LOAD DATA statements.

pub(crate) mod delete;
pub(crate) mod insert;
mod insert_view;
pub(crate) mod load;
pub(crate) mod update;
pub(crate) mod view_check;
pub(crate) mod view_targets;
