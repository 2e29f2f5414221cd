//! The errors of a store's startup.

use rutile_kv_raftstore::pd_client;
use rutile_kv_raftstore::store::bootstrap;

use crate::config::ConfigError;

/// An error that prevents a store from starting or serving. Displays as one line for the user.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// A storage engine error.
    #[error(transparent)]
    Engine(#[from] rutile_kv_engine::Error),
    /// A bootstrap error.
    #[error(transparent)]
    Bootstrap(#[from] bootstrap::Error),
    /// A PD error.
    #[error(transparent)]
    Pd(#[from] pd_client::Error),
    /// The only store of a cluster has lost more than single keys.
    #[error(
        "{reason}. No other node has this data, and it affects {affected}. Start with an empty directory and restore a \
         backup, or see docs/operating/runbooks.md#data-damaged"
    )]
    Damaged {
        /// The error that revealed the damage.
        reason: String,
        /// A description of the data.
        affected: String,
    },
    /// An offline recovery cannot use the store.
    #[error("{0}")]
    Recovery(String),
    /// A listener cannot be used.
    #[error("cannot listen on {addr}: {source}")]
    Listen {
        /// The configured address.
        addr: String,
        /// The underlying I/O error.
        source: std::io::Error,
    },
}
