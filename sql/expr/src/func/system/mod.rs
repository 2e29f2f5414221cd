//! Functions that report on or act on the session and the server.

pub(crate) mod gtid;
pub mod info;
pub(crate) mod locks;
pub(crate) mod server;
pub(crate) mod units;
pub(super) mod variable_operand;
