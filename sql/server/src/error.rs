//! The errors of reading a packet, of a login or binlog dump, and of a whole connection.

use std::io;

use rutile_error::Error;

/// An error while reading a packet.
#[derive(Debug, thiserror::Error)]
pub enum PacketError {
    /// The client disconnected or the stream failed.
    #[error("connection lost: {0}")]
    Io(#[from] io::Error),
    /// The packet exceeds the size limit. Report the error, then close the connection.
    #[error("packet of more than {limit_bytes} bytes")]
    TooLarge {
        /// The limit in force.
        limit_bytes: usize,
    },
    /// There was no memory for the packet within the timeout. Report the error, then close the connection.
    #[error("no memory for the packet")]
    OutOfMemory,
    /// The packet has the wrong sequence number. Report the error, then close the connection.
    #[error("packet with sequence {got} instead of {expected}")]
    OutOfOrder {
        /// The expected sequence number.
        expected: u8,
        /// The received sequence number.
        got: u8,
    },
    /// A frame cannot be decompressed. Report the error, then close the connection.
    #[error("corrupt compressed frame")]
    CorruptFrame,
    /// No packet arrived within the timeout.
    #[error("no packet within the time limit")]
    TimedOut,
}

/// The reason that a login or a binlog dump failed.
pub enum ExchangeError {
    /// An error to report to the client.
    Sql(Error),
    /// The client disconnected or timed out.
    Disconnected,
}

impl From<Error> for ExchangeError {
    fn from(error: Error) -> Self {
        ExchangeError::Sql(error)
    }
}

impl From<PacketError> for ExchangeError {
    fn from(error: PacketError) -> Self {
        match error {
            PacketError::TooLarge { .. } => ExchangeError::Sql(Error::PacketTooLarge),
            PacketError::OutOfMemory => ExchangeError::Sql(Error::MemoryQuotaExceeded),
            PacketError::OutOfOrder { .. } => ExchangeError::Sql(Error::PacketsOutOfOrder),
            PacketError::CorruptFrame => ExchangeError::Sql(Error::UncompressFailed),
            PacketError::Io(_) | PacketError::TimedOut => ExchangeError::Disconnected,
        }
    }
}

impl From<io::Error> for ExchangeError {
    fn from(_: io::Error) -> Self {
        ExchangeError::Disconnected
    }
}

/// The reason that the server closes a connection.
#[derive(Debug, thiserror::Error)]
pub(super) enum ConnectionError {
    #[error(transparent)]
    Packet(#[from] PacketError),
    #[error(transparent)]
    Io(#[from] io::Error),
    /// A command panicked, so the session's state can no longer be trusted.
    #[error("{0}")]
    Panicked(Error),
}
