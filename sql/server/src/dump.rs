//! The replication protocol: COM_REGISTER_REPLICA, COM_BINLOG_DUMP and COM_BINLOG_DUMP_GTID.
//!
//! A dump sends one event per packet. Each file is announced by an artificial ROTATE event. Heartbeats report
//! the position while the log is idle, and after transactions that were skipped because the replica has them.
//! As in MySQL, the connection closes when the dump ends.

use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rutile_binlog::service::{BinlogReader, EventBatch, FIRST_OFFSET};
use rutile_binlog::{Event, dump, kind};
use rutile_engine::instance::replicas::ReplicaRegistration;
use rutile_engine::session::replication::DumpSettings;
use rutile_error::{Error, Result};
use rutile_types::gtid::GtidSet;

use super::codec::PayloadReader;
use super::packet::PacketIo;
use super::response::write_end;
use crate::connection_state::Conn;
use crate::error::{ConnectionError, ExchangeError};

/// Request flag: end with an EOF packet instead of waiting for more events.
const NON_BLOCKING: u16 = 0x01;
/// Request flag: the replica reads version 2 heartbeats.
const HEARTBEAT_V2: u16 = 0x02;
/// Time for which the last packet of a dump waits for a replica that does not read.
const FINAL_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
const SENDING: &str = "Sending binlog event to replica";
const WAITING: &str = "Source has sent all binlog to replica; waiting for more updates";

/// A decoded dump command.
#[derive(Debug, PartialEq)]
struct DumpRequest {
    flags: u16,
    /// The replica's `server_id`.
    server_id: u32,
    start: DumpStart,
}

/// The first transaction of a dump.
#[derive(Debug, PartialEq)]
enum DumpStart {
    Position {
        file: String,
        offset: u64,
    },
    /// The first transaction that is not in this set.
    After(GtidSet),
}

impl DumpRequest {
    fn decode(body: &[u8], has_gtids: bool) -> Result<DumpRequest> {
        let mut reader = PayloadReader::new(body);
        if !has_gtids {
            let offset = u64::from(reader.u32()?);
            let flags = reader.u16()?;
            let server_id = reader.u32()?;
            let file = String::from_utf8_lossy(reader.nul_or_rest()).into_owned();
            return Ok(DumpRequest { flags, server_id, start: DumpStart::Position { file, offset } });
        }
        let flags = reader.u16()?;
        let server_id = reader.u32()?;
        let name_bytes = reader.u32()?;
        // The file name and the position are ignored. Clients send the set whatever the flags say.
        reader.bytes(name_bytes as usize)?;
        reader.u64()?;
        let set_bytes = if reader.is_empty() { 0 } else { reader.u32()? };
        let executed = match reader.bytes(set_bytes as usize)? {
            [] => GtidSet::default(),
            encoded => GtidSet::decode(encoded).ok_or(Error::MalformedPacket)?,
        };
        Ok(DumpRequest { flags, server_id, start: DumpStart::After(executed) })
    }

    /// Returns whether the dump waits for new events at the end of the log.
    fn is_blocking(&self) -> bool {
        self.flags & NON_BLOCKING == 0 && self.server_id != 0
    }
}

impl Conn {
    /// Handles COM_REGISTER_REPLICA, which lists the connection in SHOW REPLICAS.
    pub(super) fn register_replica(&mut self, body: &[u8]) -> Result<()> {
        self.session.check_replication()?;
        let mut reader = PayloadReader::new(body);
        let server_id = reader.u32()?;
        let mut text = || reader.u8().and_then(|length| reader.bytes(usize::from(length)));
        let host = String::from_utf8_lossy(text()?).into_owned();
        let _user = text()?;
        let _password = text()?;
        let registration = ReplicaRegistration { server_id, host, port: reader.u16()? };
        let uuid = self.session.dump_settings().uuid;
        self.session.connection().replica.lock().register(registration, uuid);
        Ok(())
    }

    /// Handles COM_BINLOG_DUMP, or COM_BINLOG_DUMP_GTID if `has_gtids` is set. The caller must close the
    /// connection.
    pub(super) async fn dump(&mut self, body: &[u8], has_gtids: bool) -> Result<(), ConnectionError> {
        let connection = Arc::clone(self.session.connection());
        let shutdown = self.shared.instance.drain.closing.clone();
        let cancel = connection.begin(if has_gtids { "Binlog Dump GTID" } else { "Binlog Dump" }, None);
        // A dump is not a long statement, however much CPU time it uses.
        connection.cpu.end_statement();
        let result = tokio::select! {
            biased;
            () = cancel.cancelled() => Err(ExchangeError::Sql(connection.replica.lock().interruption())),
            () = shutdown.cancelled() => Err(ExchangeError::Sql(Error::ServerShutdown)),
            result = self.send_binlog(body, has_gtids) => result,
        };
        connection.end(Instant::now());
        match result {
            Ok(()) => {
                let ok = self.session.command_ok();
                write_end(&mut self.io, self.capabilities, &ok);
                return Ok(self.io.flush().await?);
            }
            Err(ExchangeError::Sql(error)) if !connection.ended.is_cancelled() => self.error(&error),
            Err(_) => return Ok(()),
        }
        Ok(tokio::time::timeout(FINAL_FLUSH_TIMEOUT, self.io.flush()).await.unwrap_or(Ok(()))?)
    }

    /// Sends events until a non-blocking dump reaches the end of the log.
    async fn send_binlog(&mut self, body: &[u8], has_gtids: bool) -> Result<(), ExchangeError> {
        self.session.check_replication()?;
        // The account's `NET_TIMEOUT` does not apply to a replica.
        self.io.limits.write_timeout = Duration::from_secs(self.session.settings().write_timeout_s);
        let request = DumpRequest::decode(body, has_gtids)?;
        let instance = Arc::clone(&self.shared.instance);
        let connection = Arc::clone(self.session.connection());
        let DumpSettings { uuid, has_checksum, heartbeat } = self.session.dump_settings();
        let read_error = |message: &str| Error::BinlogRead { message: message.to_owned() };
        if !instance.binlog.is_enabled() {
            return Err(read_error("Binary log is not open").into());
        }
        let has_checksum = has_checksum.ok_or_else(|| {
            read_error("Replica can not handle replication events with the checksum that source is configured to log")
        })?;
        instance.begin_dump(&connection, request.server_id, uuid).await?;
        let _sending = connection.stage.enter(SENDING);
        let binlog = &instance.binlog;
        if !request.is_blocking() {
            binlog.sync().await?;
        }
        let mut reader = match &request.start {
            DumpStart::Position { file, offset } => binlog.read_from(file, *offset).await?,
            DumpStart::After(executed) => {
                let exclusive =
                    |&(first, last): &(u64, u64)| Range { start: first, end: last.saturating_add(1) };
                binlog.read_after(executed.intervals(binlog.uuid()).iter().map(exclusive).collect()).await?
            }
        };
        let (file, offset) = reader.position();
        let description = Event::parse(reader.format_description());
        let description = description.ok_or_else(|| read_error("bogus data in log event"))?;
        let mut sender = EventSender {
            io: &mut self.io,
            server_id: description.server_id(),
            has_heartbeat_v2: request.flags & HEARTBEAT_V2 != 0,
            file,
            offset,
        };
        sender.begin(description, has_gtids, has_checksum);
        loop {
            sender.io.flush().await?;
            let batch = if request.is_blocking() {
                let _waiting = connection.stage.enter(WAITING);
                sender.wait(&mut reader, heartbeat).await?
            } else {
                match reader.try_next().await? {
                    Some(batch) => batch,
                    None => return Ok(()),
                }
            };
            sender.send_batch(batch, &reader).await?;
        }
    }
}

/// Writes the events of a dump, and tracks the last position that was sent to the replica.
struct EventSender<'a> {
    io: &'a mut PacketIo,
    /// The source's `server_id`.
    server_id: u32,
    has_heartbeat_v2: bool,
    file: String,
    offset: u64,
}

impl EventSender<'_> {
    /// Sends the events that precede the first stored event. As in MySQL, a dump by GTID starts at the head
    /// of the file and skips forward.
    fn begin(&mut self, description: Event<'_>, has_gtids: bool, has_checksum: bool) {
        let announced = if has_gtids { FIRST_OFFSET } else { self.offset };
        self.send(&dump::artificial_rotate(self.server_id, &self.file, announced, has_checksum));
        if self.offset > announced {
            self.send(description.bytes());
            self.send_heartbeat();
        } else if self.offset > FIRST_OFFSET {
            self.send(&dump::mid_file_format_description(description));
        }
    }

    /// Waits for the next events, and sends a heartbeat whenever `period` has passed.
    async fn wait(
        &mut self,
        reader: &mut BinlogReader,
        period: Option<Duration>,
    ) -> Result<EventBatch, ExchangeError> {
        let mut next = pin!(reader.next());
        loop {
            tokio::select! {
                biased;
                batch = &mut next => return Ok(batch?),
                // Some clients send COM_PING during a dump, which has no response.
                () = self.io.discard_until_closed() => return Err(ExchangeError::Disconnected),
                () = tokio::time::sleep(period.unwrap_or_default()), if period.is_some() => {}
            }
            self.send_heartbeat();
            self.io.flush().await?;
        }
    }

    /// Sends the batch that `reader` has just returned.
    async fn send_batch(&mut self, batch: EventBatch, reader: &BinlogReader) -> std::io::Result<()> {
        if std::mem::replace(&mut self.offset, batch.offset) != batch.offset {
            self.send_heartbeat();
        }
        for event in &batch.events {
            self.send(event);
            self.offset += event.len() as u64;
            self.io.flush_if_large().await?;
        }
        if batch.events.last().and_then(|last| Event::parse(last)).map(Event::kind) == Some(kind::ROTATE) {
            (self.file, self.offset) = reader.position();
            self.send(&dump::artificial_rotate(self.server_id, &self.file, self.offset, true));
        }
        Ok(())
    }

    fn send_heartbeat(&mut self) {
        // A version 1 heartbeat has only 32 bits for the position, and a position that has wrapped around
        // stops a replica.
        if !self.has_heartbeat_v2 && self.offset > u64::from(u32::MAX) {
            return;
        }
        let encode = if self.has_heartbeat_v2 { dump::heartbeat_v2 } else { dump::heartbeat };
        self.send(&encode(self.server_id, &self.file, self.offset));
    }

    fn send(&mut self, event: &[u8]) {
        let out = self.io.begin_packet();
        out.push(0);
        out.extend_from_slice(event);
        self.io.end_packet();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dump_by_position_blocks_unless_the_flag_is_set_or_the_server_id_is_zero() {
        let decode = |flags, server_id| {
            let body = [&[4, 1, 0, 0, flags, 0, server_id, 0, 0, 0][..], b"binlog.000002"].concat();
            DumpRequest::decode(&body, false).unwrap()
        };
        assert_eq!(decode(0, 7).start, DumpStart::Position { file: "binlog.000002".to_owned(), offset: 260 });
        assert_eq!(
            [(0, 7), (1, 7), (0, 0)].map(|(flags, id)| decode(flags, id).is_blocking()),
            [true, false, false]
        );
    }

    #[test]
    fn dump_by_gtid_reads_the_set_without_a_flag() {
        let fixed = [&[0, 0, 7, 0, 0, 0, 1, 0, 0, 0, b'x'][..], &4u64.to_le_bytes()].concat();
        assert_eq!(DumpRequest::decode(&fixed, true).unwrap().start, DumpStart::After(GtidSet::default()));
        let set = GtidSet::from_range([9; 16], 1..=5);
        let encoded = set.encode();
        let body = [&fixed[..], &(encoded.len() as u32).to_le_bytes(), &encoded].concat();
        assert_eq!(DumpRequest::decode(&body, true).unwrap().start, DumpStart::After(set));
        assert_eq!(DumpRequest::decode(&body[..body.len() - 1], true), Err(Error::MalformedPacket));
    }
}
