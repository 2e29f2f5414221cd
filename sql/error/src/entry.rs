//! The entries of the table of errors as data, from which the error reference is generated.

/// The action that an application can take after a transient error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Retry {
    /// Roll back, and run the whole transaction again.
    Transaction,
    /// Run the statement again. It had no effect, and an open transaction continues unless the statement was
    /// its commit.
    Statement,
    /// Connect again, later or to another node.
    Connection,
    /// Find out whether the statement took effect before running it again.
    UnknownOutcome,
}

/// One entry of the table of errors.
#[derive(Debug, Clone, Copy)]
pub struct Entry {
    /// The name of the variant of [`Error`](crate::Error).
    pub name: &'static str,
    /// The error number.
    pub code: u16,
    /// The five-character SQLSTATE.
    pub sql_state: &'static str,
    /// The message, with names in braces for its values.
    pub template: &'static str,
    /// The doc comment in one line, with a leading space. Empty if there is none.
    pub description: &'static str,
    /// `None` if repeating the same statement does not help.
    pub retry: Option<Retry>,
}
