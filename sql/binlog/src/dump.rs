//! Events that a source sends to a replica but does not store.

use crate::encoding::{put_packed, put_packed_bytes};
use crate::event::{ARTIFICIAL, Event, Header, kind};

/// Field types of a version 2 heartbeat.
const HEARTBEAT_END: u8 = 0;
const HEARTBEAT_FILE: u8 = 1;
const HEARTBEAT_POSITION: u8 = 2;

/// Returns the ROTATE event that announces the file and position of the following events.
///
/// The first such event of a stream has a checksum only if the replica has asked for checksums. The ROTATE
/// events that follow a FORMAT_DESCRIPTION event always have one.
#[must_use]
pub fn artificial_rotate(server_id: u32, file: &str, position: u64, has_checksum: bool) -> Vec<u8> {
    let body = [&position.to_le_bytes(), file.as_bytes()].concat();
    encode(Header { time: 0, kind: kind::ROTATE, server_id, flags: ARTIFICIAL }, 0, &body, has_checksum)
}

/// Returns a file's FORMAT_DESCRIPTION event for a stream that starts after it. Its next position is 0, so
/// the replica does not change its own position.
#[must_use]
pub fn mid_file_format_description(stored: Event<'_>) -> Vec<u8> {
    encode(stored.header(), 0, stored.body(), true)
}

/// Returns a heartbeat for a stream that has reached `position` in `file`.
#[must_use]
pub fn heartbeat(server_id: u32, file: &str, position: u64) -> Vec<u8> {
    encode(Header { time: 0, kind: kind::HEARTBEAT, server_id, flags: 0 }, position, file.as_bytes(), true)
}

/// Returns a version 2 heartbeat, which has a 64-bit position.
#[must_use]
pub fn heartbeat_v2(server_id: u32, file: &str, position: u64) -> Vec<u8> {
    let mut packed_position = vec![];
    put_packed(&mut packed_position, position);
    let mut body = vec![HEARTBEAT_FILE];
    put_packed_bytes(&mut body, file.as_bytes());
    body.push(HEARTBEAT_POSITION);
    put_packed_bytes(&mut body, &packed_position);
    body.push(HEARTBEAT_END);
    encode(Header { time: 0, kind: kind::HEARTBEAT_V2, server_id, flags: 0 }, position, &body, true)
}

fn encode(header: Header, next_position: u64, body: &[u8], has_checksum: bool) -> Vec<u8> {
    let mut out = vec![];
    header.encode(&mut out, next_position, body, has_checksum);
    out
}
