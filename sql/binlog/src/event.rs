//! The framing of events, and reading them.
//!
//! An event is a header, a body and a CRC32 of both. The header holds the time in seconds (4 B), the type (1
//! B), the server ID (4 B), the event's length (4 B), the position of the next event (4 B) and flags (2 B).

use rutile_parser::ast::quote_name;
use rutile_types::gtid::GtidSet;

use crate::encoding::{get_le, put_le};

/// The first bytes of a file.
pub const MAGIC: [u8; 4] = *b"\xfebin";
/// The position of the FORMAT_DESCRIPTION event in a file.
pub const FIRST_EVENT_POSITION: u64 = MAGIC.len() as u64;
/// Length of an event's header.
pub const HEADER_BYTES: usize = 19;
/// Length of the checksum that ends an event.
pub const CHECKSUM_BYTES: usize = 4;

/// Header flag: the statement does not depend on the default database.
pub const SUPPRESS_USE: u16 = 0x08;
/// Header flag: the event is not part of a file.
pub const ARTIFICIAL: u16 = 0x20;
/// Header flag: a reader that does not know the event's type may skip it.
pub const IGNORABLE: u16 = 0x80;
/// Rows event flag: the event is the last one that uses the preceding table maps.
pub const STATEMENT_END: u16 = 0x01;
/// Length of the server version in a FORMAT_DESCRIPTION event.
pub const SERVER_VERSION_BYTES: usize = 50;

/// Event type codes.
pub mod kind {
    pub const QUERY: u8 = 2;
    pub const ROTATE: u8 = 4;
    pub const FORMAT_DESCRIPTION: u8 = 15;
    pub const XID: u8 = 16;
    pub const TABLE_MAP: u8 = 19;
    pub const INCIDENT: u8 = 26;
    pub const HEARTBEAT: u8 = 27;
    pub const WRITE_ROWS: u8 = 30;
    pub const UPDATE_ROWS: u8 = 31;
    pub const DELETE_ROWS: u8 = 32;
    pub const GTID: u8 = 33;
    pub const PREVIOUS_GTIDS: u8 = 35;
    pub const HEARTBEAT_V2: u8 = 41;
}

/// The fields of a header that do not depend on the event's length and position.
#[derive(Debug, Clone, Copy)]
pub struct Header {
    pub time: u32,
    pub kind: u8,
    pub server_id: u32,
    pub flags: u16,
}

impl Header {
    /// Appends an event with this header.
    pub fn encode(self, out: &mut Vec<u8>, next_position: u64, body: &[u8], has_checksum: bool) {
        let start = out.len();
        let length = HEADER_BYTES + body.len() + if has_checksum { CHECKSUM_BYTES } else { 0 };
        out.reserve(length);
        out.extend(self.time.to_le_bytes());
        out.push(self.kind);
        out.extend(self.server_id.to_le_bytes());
        put_le(out, length as u64, 4);
        put_le(out, next_position, 4);
        out.extend(self.flags.to_le_bytes());
        out.extend_from_slice(body);
        if has_checksum {
            let checksum = crc32fast::hash(&out[start..]);
            out.extend(checksum.to_le_bytes());
        }
    }
}

/// An encoded event with a checksum.
#[derive(Debug, Clone, Copy)]
pub struct Event<'a>(&'a [u8]);

/// Iterates over the events in `bytes`, which must start at an event and not with [`MAGIC`].
#[must_use]
pub fn events(bytes: &[u8]) -> Events<'_> {
    Events(bytes)
}

/// An iterator over events. It ends before an incomplete event.
#[derive(Debug, Clone)]
pub struct Events<'a>(&'a [u8]);

impl<'a> Events<'a> {
    /// Returns the bytes that have not been read.
    #[must_use]
    pub fn rest(&self) -> &'a [u8] {
        self.0
    }
}

impl<'a> Iterator for Events<'a> {
    type Item = Event<'a>;

    fn next(&mut self) -> Option<Event<'a>> {
        let event = Event::parse(self.0)?;
        self.0 = &self.0[event.0.len()..];
        Some(event)
    }
}

impl<'a> Event<'a> {
    /// Returns the event at the start of `bytes`, or `None` if it is incomplete. The checksum is not
    /// verified.
    #[must_use]
    pub fn parse(bytes: &'a [u8]) -> Option<Event<'a>> {
        let length = get_le(bytes, 9, 4)? as usize;
        bytes.get(..length).filter(|_| length >= HEADER_BYTES + CHECKSUM_BYTES).map(Event)
    }

    /// Returns the whole event.
    #[must_use]
    pub fn bytes(self) -> &'a [u8] {
        self.0
    }

    /// Returns the bytes between the header and the checksum.
    #[must_use]
    pub fn body(self) -> &'a [u8] {
        &self.0[HEADER_BYTES..self.0.len() - CHECKSUM_BYTES]
    }

    /// Returns the time in seconds since the Unix epoch.
    #[must_use]
    pub fn time(self) -> u32 {
        self.field(0, 4)
    }

    /// Returns the type code, one of [`kind`].
    #[must_use]
    pub fn kind(self) -> u8 {
        self.0[4]
    }

    #[must_use]
    pub fn server_id(self) -> u32 {
        self.field(5, 4)
    }

    /// Returns the position at which the event ends, modulo 2^32.
    #[must_use]
    pub fn next_position(self) -> u32 {
        self.field(13, 4)
    }

    #[must_use]
    pub fn has_valid_checksum(self) -> bool {
        let (data, checksum) = self.0.split_at(self.0.len() - CHECKSUM_BYTES);
        checksum == crc32fast::hash(data).to_le_bytes()
    }

    /// Returns the transaction number of a GTID event, or `None` for other events.
    #[must_use]
    pub fn gtid_number(self) -> Option<u64> {
        get_le(self.body(), 17, 8).filter(|_| self.kind() == kind::GTID)
    }

    /// Returns the `Event_type` column of SHOW BINLOG EVENTS.
    #[must_use]
    pub fn type_name(self) -> &'static str {
        match self.kind() {
            kind::QUERY => "Query",
            kind::ROTATE => "Rotate",
            kind::FORMAT_DESCRIPTION => "Format_desc",
            kind::XID => "Xid",
            kind::TABLE_MAP => "Table_map",
            kind::INCIDENT => "Incident",
            kind::WRITE_ROWS => "Write_rows",
            kind::UPDATE_ROWS => "Update_rows",
            kind::DELETE_ROWS => "Delete_rows",
            kind::GTID => "Gtid",
            kind::PREVIOUS_GTIDS => "Previous_gtids",
            _ => "Unknown",
        }
    }

    /// Returns the `Info` column of SHOW BINLOG EVENTS.
    #[must_use]
    pub fn info(self) -> String {
        self.describe().unwrap_or_default()
    }

    fn describe(self) -> Option<String> {
        let body = self.body();
        let int = |offset, bytes| get_le(body, offset, bytes);
        let text = String::from_utf8_lossy;
        let short = |offset: usize| body.get(offset + 1..)?.get(..usize::from(body[offset]));
        Some(match self.kind() {
            kind::QUERY => {
                let rest = body.get(13 + int(11, 2)? as usize..)?;
                let (database, rest) = rest.split_at_checked(int(8, 1)? as usize)?;
                let statement = text(rest.get(1..)?);
                if database.is_empty() || self.header().flags & SUPPRESS_USE != 0 {
                    statement.into_owned()
                } else {
                    format!("use {}; {statement}", quote_name(&text(database)))
                }
            }
            kind::ROTATE => format!("{};pos={}", text(body.get(8..)?), int(0, 8)?),
            kind::FORMAT_DESCRIPTION => {
                let version = text(body.get(2..2 + SERVER_VERSION_BYTES)?);
                format!("Server ver: {}, Binlog ver: {}", version.trim_end_matches('\0'), int(0, 2)?)
            }
            kind::XID => format!("COMMIT /* xid={} */", int(0, 8)?),
            kind::TABLE_MAP => {
                let database = short(8)?;
                let table = short(10 + database.len())?;
                format!("table_id: {} ({}.{})", int(0, 6)?, text(database), text(table))
            }
            kind::INCIDENT => format!("#{} (LOST_EVENTS): {}", int(0, 2)?, text(short(2)?)),
            kind::WRITE_ROWS | kind::UPDATE_ROWS | kind::DELETE_ROWS => {
                let flags = if int(6, 2)? as u16 & STATEMENT_END != 0 { " flags: STMT_END_F" } else { "" };
                format!("table_id: {}{flags}", int(0, 6)?)
            }
            kind::GTID => {
                let source = body.get(1..17)?.try_into().ok()?;
                let number = self.gtid_number()?;
                format!("SET @@SESSION.GTID_NEXT= '{}'", GtidSet::from_range(source, number..=number))
            }
            kind::PREVIOUS_GTIDS => GtidSet::decode(body)?.to_string(),
            _ => return None,
        })
    }

    pub(crate) fn header(self) -> Header {
        let flags = self.field(17, 2) as u16;
        Header { time: self.time(), kind: self.kind(), server_id: self.server_id(), flags }
    }

    fn field(self, offset: usize, bytes: usize) -> u32 {
        get_le(self.0, offset, bytes).expect("an event has a header") as u32
    }
}
