//! The errors of a plan's execution.

/// An error that ends a page.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Txn(#[from] rutile_kv_txn::Error),
    #[error(transparent)]
    Expr(#[from] rutile_error::Error),
    /// A spill file of the column cache is unreadable. The rows can still be read from the engine.
    #[error("column cache: {0}")]
    Unreadable(std::io::Error),
    /// The caller has stopped waiting.
    #[error("cancelled")]
    Cancelled,
}

impl From<rutile_kv_txn::mvcc::Error> for Error {
    fn from(error: rutile_kv_txn::mvcc::Error) -> Self {
        Error::Txn(error.into())
    }
}
