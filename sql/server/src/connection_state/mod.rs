//! The state of an authenticated connection between commands.

pub(crate) mod proxied;

use std::sync::Arc;

use ahash::AHashMap;
use mysql_common::constants::CapabilityFlags;
use rutile_base::Reservation;
use rutile_engine::session::Session;
use rutile_error::Error;
use rutile_executor::context::RowCursor;
use rutile_planner::plan::SchemaRef;
use rutile_types::Charset;

use self::proxied::Proxied;
use super::Shared;
use super::packet::PacketIo;
use super::params::BoundTypes;
use super::response::write_error;

/// The protocol state of a prepared statement between commands.
#[derive(Default)]
pub(super) struct ClientStatement {
    /// The most recently bound parameter types.
    pub types: BoundTypes,
    /// Values sent with COM_STMT_SEND_LONG_DATA, by parameter.
    pub long_data: Vec<Option<Vec<u8>>>,
    /// Memory reserved for those values.
    pub long_data_reservation: Option<Reservation>,
    /// An error from COM_STMT_SEND_LONG_DATA, reported by the next execution.
    pub long_data_error: Option<Error>,
    /// The open cursor, if any.
    pub cursor: Option<Cursor>,
}

impl ClientStatement {
    /// Returns whether the statement has state that a checkpoint does not save.
    pub fn is_pinned(&self) -> bool {
        let ClientStatement { long_data, long_data_error, cursor, types: _, long_data_reservation: _ } = self;
        long_data.iter().any(Option::is_some) || long_data_error.is_some() || cursor.is_some()
    }

    /// Discards the long data, and releases its memory.
    pub fn clear_long_data(&mut self) {
        self.long_data.fill(None);
        self.long_data_reservation = None;
    }
}

/// An open cursor. Its rows are materialized until they are fetched.
pub(super) struct Cursor {
    pub schema: SchemaRef,
    pub rows: RowCursor,
}

/// An authenticated connection.
pub(super) struct Conn {
    pub shared: Arc<Shared>,
    pub io: PacketIo,
    pub session: Session,
    pub capabilities: CapabilityFlags,
    /// The client's address without the port.
    pub host: String,
    pub statements: AHashMap<u32, ClientStatement>,
    /// Present if a proxy relays the connection.
    pub proxied: Option<Box<Proxied>>,
}

/// Whether a connection continues after a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AfterCommand {
    Continue,
    Close,
}

impl Conn {
    /// Appends an ERR packet.
    pub(super) fn error(&mut self, error: &Error) {
        let charset = self.session.settings().results.map_or(Charset::Utf8mb4, |(charset, _)| charset);
        write_error(&mut self.io, error, charset);
    }

    /// Sends the error with which the connection closes.
    pub(super) async fn send_final_error(&mut self, error: &Error) {
        self.error(error);
        let _ = self.io.flush().await;
    }
}
