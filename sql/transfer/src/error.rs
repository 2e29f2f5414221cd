//! Errors of an import. Each is a single line that says what is wrong and what to do.

pub type Result<T> = std::result::Result<T, Error>;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An argument is invalid.
    #[error("{0}")]
    Config(String),
    /// A source cannot be read, or a server has rejected a statement.
    #[error("{0}")]
    Import(String),
    /// The connection to a server was lost or could not be established, or the server is briefly unable to
    /// serve.
    #[error("{0}")]
    Connection(String),
}
