//! MySQL's binary log format, version 4, with row events, GTIDs and CRC32 checksums. [`service`] writes
//! and stores the cluster's log in it; the other modules do no I/O.
//!
//! ```text
//! file          magic, FORMAT_DESCRIPTION, PREVIOUS_GTIDS, transactions and statements, ROTATE
//! transaction   GTID, QUERY "BEGIN", (TABLE_MAP, WRITE_ROWS | UPDATE_ROWS | DELETE_ROWS …) …, XID
//! statement     GTID, QUERY
//! ```
//!
//! [`EventWriter`] encodes the events of a file, [`events`] reads them, and [`dump`] encodes the events that
//! exist only in the stream to a replica.

pub mod dump;
mod encoding;
mod event;
mod json;
mod query;
pub mod service;
mod table_map;
#[cfg(test)]
mod tests;
mod value;
mod writer;

pub use self::event::{
    CHECKSUM_BYTES, Event, Events, FIRST_EVENT_POSITION, HEADER_BYTES, MAGIC, events, kind,
};
pub use self::query::Query;
pub use self::table_map::TableMap;
pub use self::writer::{EventWriter, Gtid, RowChange};
