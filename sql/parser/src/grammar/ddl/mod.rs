//! Grammar of data definition statements.

pub(crate) mod alter;
pub(crate) mod create;
pub(crate) mod partition;
pub(crate) mod table_option;
pub(crate) mod view;
