//! Grammar of data definition statements.

pub(crate) mod alter;
pub(crate) mod create;
pub(crate) mod index;
pub(crate) mod partition;
pub(crate) mod spatial_system;
pub(crate) mod table_option;
pub(crate) mod view;
