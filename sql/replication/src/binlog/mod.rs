//! Reads a source's binary log, and decodes its rows and statements.

pub mod cursor;
pub mod rows;
pub mod statement;
pub mod status;
pub mod uses;

use mysql_async::binlog::events::Event;

/// The types of events. The library does not know MariaDB's, nor the newer ones of MySQL.
pub mod kind {
    pub const QUERY: u8 = 2;
    pub const ROTATE: u8 = 4;
    pub const FORMAT_DESCRIPTION: u8 = 15;
    pub const XID: u8 = 16;
    pub const EXECUTE_LOAD_QUERY: u8 = 18;
    pub const TABLE_MAP: u8 = 19;
    pub const INCIDENT: u8 = 26;
    pub const GTID: u8 = 33;
    pub const ANONYMOUS_GTID: u8 = 34;
    pub const XA_PREPARE: u8 = 38;
    pub const PARTIAL_UPDATE_ROWS: u8 = 39;
    pub const TRANSACTION_PAYLOAD: u8 = 40;
    pub const TAGGED_GTID: u8 = 42;
    pub const MARIADB_GTID: u8 = 162;
    pub const MARIADB_COMPRESSED_QUERY: u8 = 165;
    pub const HEARTBEATS: [u8; 2] = [27, 41];
    pub const ROWS: [u8; 6] = [23, 24, 25, 30, 31, 32];
    pub const MARIADB_COMPRESSED_ROWS: [u8; 6] = [166, 167, 168, 169, 170, 171];
}

/// Returns the id with which a table map and its row events begin.
pub fn table_id(event: &Event) -> u64 {
    event.data().iter().take(6).rev().fold(0, |id, byte| (id << 8) | u64::from(*byte))
}
