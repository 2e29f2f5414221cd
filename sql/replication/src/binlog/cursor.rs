//! A cursor over a source's binary log. It follows the log from file to file, knows where each event ends,
//! and notices when the source falls silent.

use std::io;
use std::time::Duration;

use futures::TryStreamExt;
use mysql_async::BinlogStream;
use mysql_async::binlog::events::{Event, QueryEvent, RotateEvent};
use rutile_schema::model::replica::BinlogPosition;
use rutile_transfer::error::Error;
use tokio::time::{Instant, timeout_at};

use super::kind;
use crate::source::Source;

/// Time for which a cursor waits for an event. An idle source sends a heartbeat every second.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// The offset of the first event in a file.
const FIRST_OFFSET: u64 = 4;
const CHECKSUM_BYTES: usize = 4;
/// The fewest digits in the extension of a file's name.
const EXTENSION_DIGITS_MIN: usize = 6;

/// The meaning of the source's heartbeats for a cursor. They are never returned as events.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Heartbeats {
    /// A heartbeat restarts the timeout, and tells how far the log has been sent.
    Count,
    /// Only logged events count, so a log that lacks an expected event causes a timeout.
    Ignore,
}

/// The reason why a cursor cannot go on.
#[derive(Debug)]
pub enum CursorError {
    /// The source has ended the stream.
    Closed,
    /// Nothing has arrived in time.
    Silent,
    /// The connection has failed, or the source has sent an error.
    Failed(Error),
    /// An event that the cursor itself needs cannot be decoded.
    Malformed(io::Error),
}

/// Reads the events of a binary log in order. A compressed transaction is followed by the events within it.
pub struct Cursor {
    stream: BinlogStream,
    heartbeats: Heartbeats,
    tracker: Tracker,
}

impl Cursor {
    /// Opens the log after `from`.
    pub async fn open(
        source: &Source,
        from: &BinlogPosition,
        heartbeats: Heartbeats,
    ) -> Result<Cursor, Error> {
        let stream = source.binlog(from).await?;
        Ok(Cursor { stream, heartbeats, tracker: Tracker::new(from) })
    }

    /// Waits for the next event.
    pub async fn next(&mut self) -> Result<Event, CursorError> {
        loop {
            let event = self.receive().await?;
            if !is_heartbeat(&event) {
                return Ok(event);
            }
        }
    }

    /// Waits for the next event, or returns `None` once all events up to the file position `end` have been
    /// returned. `end` must lie after the position at which the cursor was opened.
    pub async fn next_until(&mut self, end: &BinlogPosition) -> Result<Option<Event>, CursorError> {
        while !self.tracker.has_passed(end) {
            let event = self.receive().await?;
            if !is_heartbeat(&event) {
                return Ok(Some(event));
            }
        }
        Ok(None)
    }

    /// Returns the file position at which the last event ends. The offset is 0 for an event that the source
    /// has made up for this stream, and for an event within a compressed transaction.
    pub fn event_end(&self) -> BinlogPosition {
        BinlogPosition::File(self.tracker.file.clone(), self.tracker.offset)
    }

    /// Returns the last file position that the cursor is known to have passed. The log can be opened there.
    pub fn passed(&self) -> BinlogPosition {
        BinlogPosition::File(self.tracker.file.clone(), self.tracker.known_offset.max(FIRST_OFFSET))
    }

    /// Receives an event, or a heartbeat if heartbeats count.
    async fn receive(&mut self) -> Result<Event, CursorError> {
        let deadline = Instant::now() + SILENCE_MAX;
        loop {
            let event = match timeout_at(deadline, self.stream.try_next()).await {
                Ok(Ok(Some(event))) => event,
                Ok(Ok(None)) => return Err(CursorError::Closed),
                Ok(Err(error)) => return Err(CursorError::Failed(error.into())),
                Err(_) => return Err(CursorError::Silent),
            };
            if is_heartbeat(&event) && self.heartbeats == Heartbeats::Ignore {
                continue;
            }
            let landmark = self.tracker.classify(&event).map_err(CursorError::Malformed)?;
            self.tracker.advance(landmark, event.header().log_pos().into());
            return Ok(event);
        }
    }
}

fn is_heartbeat(event: &Event) -> bool {
    kind::HEARTBEATS.contains(&event.header().event_type_raw())
}

/// Returns the file that the first event of a stream names. A checksum may or may not follow the name there.
fn first_file(name: &[u8]) -> String {
    let shortened = &name[..name.len().saturating_sub(CHECKSUM_BYTES)];
    let extension = shortened.rsplit(|byte| *byte == b'.').next().unwrap_or_default();
    let is_whole = extension.len() >= EXTENSION_DIGITS_MIN && extension.iter().all(u8::is_ascii_digit);
    String::from_utf8_lossy(if is_whole { shortened } else { name }).into_owned()
}

/// The role of an event in the structure of the log.
enum Landmark {
    Format,
    /// The log continues in this file, at this offset.
    Rotation(String, u64),
    /// A compressed transaction, whose events follow.
    Payload,
    /// The last event of a transaction, or a heartbeat.
    Boundary,
    Other,
}

/// A cursor's place in the files of the log.
#[derive(Default)]
struct Tracker {
    /// The file of the last event. After a start at a GTID position, the first event tells it.
    file: String,
    /// The offset at which the last event ends, or 0 if that event has none.
    offset: u64,
    /// The last offset in `file` that an event has named.
    known_offset: u64,
    /// The position at which the log continues, if the last event was a rotation.
    rotation: Option<(String, u64)>,
    /// Whether a format description has arrived. Until then, the library leaves the checksum in each event,
    /// where it would become part of a file's name.
    has_format: bool,
    /// Whether more events of a compressed transaction follow.
    is_in_payload: bool,
}

impl Tracker {
    fn new(from: &BinlogPosition) -> Tracker {
        match from {
            BinlogPosition::File(file, _) => Tracker { file: file.clone(), ..Tracker::default() },
            _ => Tracker::default(),
        }
    }

    fn classify(&self, event: &Event) -> io::Result<Landmark> {
        Ok(match event.header().event_type_raw() {
            kind::FORMAT_DESCRIPTION => Landmark::Format,
            kind::ROTATE if self.has_format => {
                let rotate: RotateEvent<'_> = event.read_event()?;
                Landmark::Rotation(rotate.name().into_owned(), rotate.position())
            }
            kind::ROTATE if self.file.is_empty() => {
                let rotate: RotateEvent<'_> = event.read_event()?;
                Landmark::Rotation(first_file(rotate.name_raw()), rotate.position())
            }
            kind::TRANSACTION_PAYLOAD => Landmark::Payload,
            kind::XID | kind::XA_PREPARE => Landmark::Boundary,
            kind::QUERY if self.is_in_payload => {
                let query: QueryEvent<'_> = event.read_event()?;
                match query.query_raw() {
                    b"COMMIT" | b"ROLLBACK" => Landmark::Boundary,
                    _ => Landmark::Other,
                }
            }
            _ if is_heartbeat(event) => Landmark::Boundary,
            _ => Landmark::Other,
        })
    }

    /// Moves past an event that ends at `offset`.
    fn advance(&mut self, landmark: Landmark, offset: u64) {
        if let Some((file, _)) = self.rotation.take() {
            self.file = file;
            self.known_offset = 0;
        }
        self.offset = offset;
        if offset > 0 {
            self.known_offset = offset;
        }
        match landmark {
            Landmark::Format => self.has_format = true,
            Landmark::Rotation(file, offset) => self.rotation = Some((file, offset)),
            Landmark::Payload => self.is_in_payload = true,
            Landmark::Boundary => self.is_in_payload = false,
            Landmark::Other => {}
        }
    }

    /// Returns whether all events up to `end` have been seen.
    fn has_passed(&self, end: &BinlogPosition) -> bool {
        let (file, offset) = self.rotation.clone().unwrap_or_else(|| (self.file.clone(), self.known_offset));
        !self.is_in_payload && BinlogPosition::File(file, offset).contains(end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(file: &str, offset: u64) -> BinlogPosition {
        BinlogPosition::File(file.to_owned(), offset)
    }

    #[test]
    fn rotation_ends_in_the_old_file_and_leads_to_the_new_one() {
        let mut tracker = Tracker::new(&at("log.1", 500));
        tracker.advance(Landmark::Rotation("log.2".to_owned(), 4), 900);
        assert_eq!((tracker.file.as_str(), tracker.offset), ("log.1", 900));
        assert!(tracker.has_passed(&at("log.2", 4)));
        tracker.advance(Landmark::Format, 0);
        assert!(!tracker.has_passed(&at("log.2", 120)));
        tracker.advance(Landmark::Other, 120);
        assert!(tracker.has_passed(&at("log.2", 120)));
    }

    #[test]
    fn first_file_is_named_with_or_without_a_checksum() {
        for name in [&b"log.000012"[..], b"log.0000121234", b"log.000012.\xff.0"] {
            assert_eq!(first_file(name), "log.000012");
        }
    }

    #[test]
    fn compressed_transaction_is_passed_after_the_events_within_it() {
        let end = at("log.1", 900);
        let mut tracker = Tracker::new(&at("log.1", 500));
        tracker.advance(Landmark::Payload, 900);
        assert!(!tracker.has_passed(&end));
        tracker.advance(Landmark::Other, 0);
        assert!(!tracker.has_passed(&end));
        tracker.advance(Landmark::Boundary, 0);
        assert!(tracker.has_passed(&end));
    }
}
