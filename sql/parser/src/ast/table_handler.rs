//! HANDLER statements (MySQL manual, "HANDLER Statement").

use super::{BinaryOp, Expr, Ident, Limit, ObjectName};

/// A HANDLER statement.
#[derive(Debug, Clone, PartialEq)]
pub enum TableHandler {
    /// `HANDLER table OPEN [[AS] alias]`
    Open { table: ObjectName, alias: Option<Ident> },
    /// `HANDLER name READ …`
    Read(HandlerRead),
    /// `HANDLER name CLOSE`
    Close(Ident),
}

/// `HANDLER name READ [index] start [WHERE condition] [LIMIT …]`
#[derive(Debug, Clone, PartialEq)]
pub struct HandlerRead {
    pub name: Ident,
    /// The index to follow, or `None` for the order in which the rows are stored.
    pub index: Option<Ident>,
    pub start: HandlerStart,
    pub where_: Option<Expr>,
    pub limit: Option<Limit>,
}

/// The row at which `HANDLER … READ` starts.
#[derive(Debug, Clone, PartialEq)]
pub enum HandlerStart {
    First,
    Next,
    Prev,
    Last,
    /// `{= | < | <= | > | >=} (values)`, with values for the leading key parts.
    Key(BinaryOp, Vec<Expr>),
}
