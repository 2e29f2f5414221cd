//! MySQL packet framing: `length (3 B, little endian) | sequence (1 B) | payload`. A payload of 2^24 - 1
//! bytes continues in the next packet.
//!
//! Each connection has one input buffer, and an output buffer while it responds. Nothing is written before
//! [`PacketIo::flush`], unless the output buffer exceeds [`OUT_BYTES_MAX`]. With compression, the packets
//! travel inside the frames of [`super::compression`].
//!
//! Every wait for the socket ends when the connection is killed or makes no progress in time; see
//! [`WaitLimits`]. The exception is the wait for the start of a command, which the caller limits.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use rutile_net::client_certificate::TlsSession;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::compression::{Algorithm, FRAME_DATA_BYTES_MAX, FRAME_HEADER_BYTES, FrameCodec, FrameHeader};
use super::error::PacketError;
use super::input_memory::InputMemory;
use super::proxy_link::Link;
use super::proxy_protocol;
use super::wait_limits::WaitLimits;

/// The longest payload one packet carries; a packet of exactly this length is continued by the next.
pub const PACKET_PAYLOAD_BYTES_MAX: usize = 0xff_ffff;
/// Size at which the output buffer is flushed in the middle of a result set.
pub const OUT_BYTES_MAX: usize = 64 << 10;
/// Initial size of the output buffer. Each response allocates its own, so that all connections reuse the same
/// few blocks.
const OUT_BYTES_MIN: usize = 16 << 10;
/// A larger input buffer is freed after each command.
const IDLE_BUFFER_BYTES_MAX: usize = 16 << 10;
/// Room in the input buffer at the start of a command, so that most commands take one read.
const COMMAND_BYTES: usize = 1 << 10;
const READ_BYTES: usize = 4 << 10;
/// Limits on the size and duration of draining a rejected packet before closing the connection.
const DRAINED_BYTES_MAX: usize = 1 << 30;
const DRAIN_TIME_MAX: Duration = Duration::from_secs(2);

enum Stream {
    Plain(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
    /// A proxy relays the connection.
    Proxied(Arc<Link>),
    /// A placeholder during the TLS upgrade.
    Upgrading,
}

impl Stream {
    /// Reads into the spare capacity of `buffer`. A proxied connection reads no more than `needed` bytes.
    async fn read_buf(&mut self, buffer: &mut BytesMut, needed: usize) -> io::Result<usize> {
        match self {
            Stream::Plain(stream) => stream.read_buf(buffer).await,
            Stream::Tls(stream) => stream.read_buf(buffer).await,
            Stream::Proxied(link) => Box::pin(link.read(buffer, needed)).await,
            Stream::Upgrading => Ok(0),
        }
    }

    /// Reads until `buffer` holds `bytes`.
    async fn fill(
        &mut self,
        buffer: &mut BytesMut,
        bytes: usize,
        limits: Option<&WaitLimits>,
    ) -> io::Result<()> {
        while buffer.len() < bytes {
            let missing = bytes - buffer.len();
            // Do not trust the announced length: grow the buffer by doubling as data arrives.
            buffer.reserve(missing.min(buffer.len().max(READ_BYTES)));
            let read = match limits {
                Some(limits) => {
                    Box::pin(limits.run(limits.read_timeout, self.read_buf(buffer, missing))).await?
                }
                None => self.read_buf(buffer, missing).await?,
            };
            if read == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(())
    }

    /// Writes `bytes` from the offset `written` on, and advances the offset. Cancel-safe.
    async fn write_rest(&mut self, bytes: &[u8], written: &mut usize, limits: &WaitLimits) -> io::Result<()> {
        loop {
            let rest = &bytes[*written..];
            if rest.is_empty() && matches!(self, Stream::Plain(_)) {
                return Ok(());
            }
            let step = async {
                match self {
                    Stream::Plain(stream) => stream.write(rest).await,
                    Stream::Tls(stream) if rest.is_empty() => stream.flush().await.map(|()| 0),
                    Stream::Tls(stream) => stream.write(rest).await,
                    Stream::Proxied(link) => Box::pin(link.write(rest)).await,
                    Stream::Upgrading => Err(io::ErrorKind::NotConnected.into()),
                }
            };
            match limits.run(limits.write_timeout, step).await? {
                _ if rest.is_empty() => return Ok(()),
                0 => return Err(io::ErrorKind::WriteZero.into()),
                count => *written += count,
            }
        }
    }
}

/// The state of a compressed connection.
struct Frames {
    codec: FrameCodec,
    /// Received bytes that have not been decompressed yet.
    input: BytesMut,
    /// The sequence number of the next frame, in either direction.
    sequence: u8,
    /// The frame being sent, and the number of its bytes that have been written.
    output: (Vec<u8>, usize),
}

impl Frames {
    /// Reads frames until `data` holds `bytes`.
    async fn fill(
        &mut self,
        stream: &mut Stream,
        data: &mut BytesMut,
        bytes: usize,
        memory: &mut InputMemory,
        (limits, is_idle): (&WaitLimits, bool),
    ) -> Result<(), PacketError> {
        while data.len() < bytes {
            stream.fill(&mut self.input, FRAME_HEADER_BYTES, (!is_idle).then_some(limits)).await?;
            let header = FrameHeader::decode(&self.input);
            if header.sequence != self.sequence {
                return Err(PacketError::OutOfOrder { expected: self.sequence, got: header.sequence });
            }
            memory.charge(header.data_bytes.max(header.body_bytes), limits).await?;
            stream.fill(&mut self.input, FRAME_HEADER_BYTES + header.body_bytes, Some(limits)).await?;
            self.sequence = self.sequence.wrapping_add(1);
            let frame = self.input.split_to(FRAME_HEADER_BYTES + header.body_bytes);
            if !self.codec.decode(&header, &frame[FRAME_HEADER_BYTES..], data) {
                return Err(PacketError::CorruptFrame);
            }
            if header.data_bytes > FRAME_DATA_BYTES_MAX {
                tokio::task::yield_now().await;
            }
        }
        Ok(())
    }

    /// Sends `data` from the offset `framed` on, and advances the offset. Cancel-safe.
    async fn write_rest(
        &mut self,
        stream: &mut Stream,
        data: &[u8],
        framed: &mut usize,
        limits: &WaitLimits,
    ) -> io::Result<()> {
        loop {
            stream.write_rest(&self.output.0, &mut self.output.1, limits).await?;
            self.output = (Vec::new(), 0);
            let Some(part) = data[*framed..].chunks(FRAME_DATA_BYTES_MAX).next() else { return Ok(()) };
            self.output.0 = self.codec.encode(part, self.sequence);
            self.sequence = self.sequence.wrapping_add(1);
            *framed += part.len();
            if part.len() >= OUT_BYTES_MAX {
                tokio::task::yield_now().await;
            }
        }
    }
}

/// A connection's stream with its input and output buffers.
pub struct PacketIo {
    stream: Stream,
    pub limits: WaitLimits,
    /// Whether the next packet starts a command.
    is_idle: bool,
    /// Present once compression has started.
    frames: Option<Box<Frames>>,
    input: BytesMut,
    /// The charge for a large payload, which lasts until the next command.
    input_memory: InputMemory,
    out: Vec<u8>,
    /// Length of the prefix of `out` that an unfinished flush has sent.
    flushed: usize,
    sequence: u8,
    payload_bytes_max: usize,
    /// Offset in `out` of the packet being written.
    packet_start: usize,
    /// The sequence number of the response's first packet, until part of the response has been sent.
    response_sequence: Option<u8>,
    /// Bytes received and sent since [`PacketIo::take_traffic`], before compression.
    traffic: (u64, u64),
}

impl PacketIo {
    /// Wraps a fresh connection; `payload_bytes_max` bounds what the client may send.
    pub fn new(stream: TcpStream, payload_bytes_max: usize, limits: WaitLimits) -> PacketIo {
        PacketIo::with_stream(Stream::Plain(stream), payload_bytes_max, limits)
    }

    /// Like [`PacketIo::new`], for the session of a proxy.
    pub fn proxied(link: Arc<Link>, payload_bytes_max: usize, limits: WaitLimits) -> PacketIo {
        PacketIo::with_stream(Stream::Proxied(link), payload_bytes_max, limits)
    }

    fn with_stream(stream: Stream, payload_bytes_max: usize, limits: WaitLimits) -> PacketIo {
        PacketIo {
            stream,
            limits,
            is_idle: false,
            frames: None,
            input: BytesMut::new(),
            input_memory: InputMemory::default(),
            out: Vec::new(),
            flushed: 0,
            sequence: 0,
            payload_bytes_max,
            packet_start: 0,
            response_sequence: None,
            traffic: (0, 0),
        }
    }

    /// Returns whether a proxy relays the connection.
    pub fn is_proxied(&self) -> bool {
        matches!(self.stream, Stream::Proxied(_))
    }

    /// Returns the socket of an unencrypted connection, unless input is buffered.
    pub fn into_socket(self) -> Option<TcpStream> {
        match self.stream {
            Stream::Plain(socket) if self.input.is_empty() => Some(socket),
            _ => None,
        }
    }

    /// Returns the numbers of bytes received and sent since the last call.
    pub fn take_traffic(&mut self) -> (u64, u64) {
        std::mem::take(&mut self.traffic)
    }

    /// Sets the bound on a packet's payload (`max_allowed_packet`).
    pub fn set_payload_bytes_max(&mut self, bytes: usize) {
        self.payload_bytes_max = bytes;
    }

    /// Compresses all further traffic. The output buffer must be empty.
    ///
    /// # Errors
    ///
    /// Fails if the compression contexts cannot be created.
    pub fn start_compression(&mut self, algorithm: Algorithm) -> io::Result<()> {
        let codec = FrameCodec::new(algorithm)?;
        self.frames = Some(Box::new(Frames {
            codec,
            input: std::mem::take(&mut self.input),
            sequence: 0,
            output: (Vec::new(), 0),
        }));
        Ok(())
    }

    /// Starts a new command: resets the sequence number, and frees the output buffer and an oversized input
    /// buffer. A large command is charged to `memory`.
    pub(super) fn begin_command(&mut self, memory: InputMemory) {
        self.sequence = 0;
        self.is_idle = true;
        self.input_memory = memory;
        if self.out.is_empty() {
            self.out = Vec::new();
        }
        if self.input.is_empty() {
            // Unlike `capacity`, this includes the part that earlier packets have used.
            if self.input.try_reclaim(IDLE_BUFFER_BYTES_MAX + 1) {
                self.input = BytesMut::new();
            }
            // A login must not read ahead, because a TLS handshake may follow its first packet.
            self.input.reserve(COMMAND_BYTES);
        }
        if let Some(frames) = &mut self.frames {
            frames.sequence = 0;
            if frames.input.is_empty() {
                frames.input = BytesMut::new();
            }
        }
    }

    /// Reads the PROXY protocol header that may precede the first packet, and returns the client's address if
    /// there is one. Not cancel-safe.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error or a malformed header.
    pub async fn read_proxy_header(&mut self) -> io::Result<Option<SocketAddr>> {
        let Stream::Plain(stream) = &mut self.stream else { return Ok(None) };
        let mut start = [0; 4];
        stream.read_exact(&mut start).await?;
        if proxy_protocol::begins_header(&start) {
            return proxy_protocol::read_header(start, stream).await;
        }
        self.input.extend_from_slice(&start);
        Ok(None)
    }

    /// Reads one payload, joining continued packets. Not cancel-safe.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error, an oversized payload, a lack of memory, a wrong sequence number or a corrupt
    /// frame.
    pub async fn read(&mut self) -> Result<Bytes, PacketError> {
        let (first, mut more) = self.read_one(0).await?;
        self.input_memory.end_queueing();
        if !more {
            return Ok(first);
        }
        let mut payload = BytesMut::from(&first[..]);
        drop(first);
        while more {
            let (part, continues) = self.read_one(payload.len()).await?;
            payload.extend_from_slice(&part);
            more = continues;
        }
        Ok(payload.freeze())
    }

    async fn read_one(&mut self, received_bytes: usize) -> Result<(Bytes, bool), PacketError> {
        self.fill(4).await?;
        self.is_idle = false;
        let length =
            usize::from(self.input[0]) | usize::from(self.input[1]) << 8 | usize::from(self.input[2]) << 16;
        let got = self.input[3];
        // Clients disagree on the numbering of packets inside frames, so only the frames are checked.
        if got != self.sequence && self.frames.is_none() {
            return Err(PacketError::OutOfOrder { expected: self.sequence, got });
        }
        self.sequence = self.sequence.wrapping_add(1);
        if received_bytes + length > self.payload_bytes_max {
            return Err(PacketError::TooLarge { limit_bytes: self.payload_bytes_max });
        }
        self.input_memory.charge(received_bytes + length, &self.limits).await?;
        self.input.advance(4);
        self.fill(length).await?;
        self.traffic.0 += 4 + length as u64;
        self.response_sequence = Some(self.sequence);
        Ok((self.input.split_to(length).freeze(), length == PACKET_PAYLOAD_BYTES_MAX))
    }

    /// Reads until `input` holds `bytes`.
    async fn fill(&mut self, bytes: usize) -> Result<(), PacketError> {
        let Some(frames) = &mut self.frames else {
            let limits = (!self.is_idle).then_some(&self.limits);
            return Ok(self.stream.fill(&mut self.input, bytes, limits).await?);
        };
        let memory = &mut self.input_memory;
        let waits = (&self.limits, self.is_idle);
        let filled = Box::pin(frames.fill(&mut self.stream, &mut self.input, bytes, memory, waits)).await;
        // As in MySQL, the packets of a response are numbered from the number of its first frame.
        self.sequence = frames.sequence;
        filled
    }

    /// Starts a packet; the caller appends its payload to the returned buffer and calls
    /// [`PacketIo::end_packet`].
    pub fn begin_packet(&mut self) -> &mut Vec<u8> {
        if self.out.capacity() == 0 {
            self.out.reserve(OUT_BYTES_MIN);
        }
        self.packet_start = self.out.len();
        self.out.extend_from_slice(&[0; 4]);
        &mut self.out
    }

    /// Ends the current packet: writes its header, splitting payloads of 16 MiB and more.
    pub fn end_packet(&mut self) {
        let start = self.packet_start;
        let length = self.out.len() - start - 4;
        if length >= PACKET_PAYLOAD_BYTES_MAX {
            self.split_packet(start, length);
            return;
        }
        self.out[start] = length as u8;
        self.out[start + 1] = (length >> 8) as u8;
        self.out[start + 2] = (length >> 16) as u8;
        self.out[start + 3] = self.sequence;
        self.sequence = self.sequence.wrapping_add(1);
    }

    /// Splits a large payload into packets in place, working backwards to avoid a second copy.
    fn split_packet(&mut self, start: usize, length: usize) {
        // A payload that fills its last packet is followed by an empty packet.
        let extra_packets = length / PACKET_PAYLOAD_BYTES_MAX;
        self.out.reserve_exact(4 * extra_packets);
        self.out.resize(start + 4 + length + 4 * extra_packets, 0);
        for i in (0..=extra_packets).rev() {
            let from = start + 4 + i * PACKET_PAYLOAD_BYTES_MAX;
            let part_bytes = (length - i * PACKET_PAYLOAD_BYTES_MAX).min(PACKET_PAYLOAD_BYTES_MAX);
            let header = from - 4 + 4 * i;
            self.out.copy_within(from..from + part_bytes, header + 4);
            self.out[header..header + 3].copy_from_slice(&(part_bytes as u32).to_le_bytes()[..3]);
            self.out[header + 3] = self.sequence.wrapping_add(i as u8);
        }
        self.sequence = self.sequence.wrapping_add((extra_packets + 1) as u8);
    }

    /// Appends a payload as one packet.
    pub fn write(&mut self, payload: &[u8]) {
        self.begin_packet().extend_from_slice(payload);
        self.end_packet();
    }

    /// Flushes the output buffer if it exceeds [`OUT_BYTES_MAX`].
    ///
    /// # Errors
    ///
    /// Fails if writing to the socket fails.
    pub async fn flush_if_large(&mut self) -> io::Result<()> {
        if self.out.len() >= OUT_BYTES_MAX { self.flush().await } else { Ok(()) }
    }

    /// Discards the buffered response to the last packet. Returns `false` if part of it has already been
    /// sent.
    pub fn discard_response(&mut self) -> bool {
        self.out.clear();
        self.flushed = 0;
        let Some(sequence) = self.response_sequence else { return false };
        self.sequence = sequence;
        true
    }

    /// Writes the output buffer to the socket. Cancel-safe: after KILL QUERY, the next flush sends the rest.
    ///
    /// # Errors
    ///
    /// Fails if writing to the socket fails or exceeds the [`WaitLimits`].
    pub async fn flush(&mut self) -> io::Result<()> {
        if !self.out.is_empty() {
            self.response_sequence = None;
        }
        match &mut self.frames {
            None => self.stream.write_rest(&self.out, &mut self.flushed, &self.limits).await?,
            Some(frames) => {
                Box::pin(frames.write_rest(&mut self.stream, &self.out, &mut self.flushed, &self.limits))
                    .await?
            }
        }
        self.traffic.1 += self.out.len() as u64;
        self.out.clear();
        self.flushed = 0;
        Ok(())
    }

    /// Like [`PacketIo::flush`], at the end of a response. On a proxied connection, the next checkpoint carries the
    /// output instead; see [`PacketIo::take_end_of_response`].
    ///
    /// # Errors
    ///
    /// Fails as [`PacketIo::flush`] does.
    pub async fn end_response(&mut self) -> io::Result<()> {
        if self.is_proxied() { Ok(()) } else { self.flush().await }
    }

    /// Returns the end of the buffered output, and sends as much before it as a frame has no room for.
    ///
    /// # Errors
    ///
    /// Fails as [`PacketIo::flush`] does.
    pub async fn take_end_of_response(&mut self) -> io::Result<Bytes> {
        let start = self.out.len().saturating_sub(2 * OUT_BYTES_MAX).max(self.flushed);
        if start > self.flushed {
            Box::pin(self.stream.write_rest(&self.out[..start], &mut self.flushed, &self.limits)).await?;
        }
        self.traffic.1 += self.out.len() as u64;
        self.flushed = 0;
        Ok(Bytes::from(std::mem::take(&mut self.out)).slice(start..))
    }

    /// Upgrades the stream to TLS. The input buffer must be empty, because any bytes after the SSL request
    /// belong to the TLS handshake.
    ///
    /// # Errors
    ///
    /// Fails if input is buffered, the stream already uses TLS, or the TLS handshake fails.
    pub async fn upgrade_to_tls(&mut self, acceptor: &TlsAcceptor) -> io::Result<()> {
        // The proxy has done that.
        if self.is_proxied() && self.is_tls() {
            return Ok(());
        }
        if !self.input.is_empty() || self.is_proxied() {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "data before the TLS handshake"));
        }
        let Stream::Plain(plain) = std::mem::replace(&mut self.stream, Stream::Upgrading) else {
            return Err(io::ErrorKind::AlreadyExists.into());
        };
        self.stream = Stream::Tls(Box::new(acceptor.accept(plain).await?));
        Ok(())
    }

    /// Whether the client's connection is encrypted.
    pub fn is_tls(&self) -> bool {
        self.tls_session().is_some()
    }

    /// The outcome of the TLS handshake, if the stream is encrypted.
    pub fn tls_session(&self) -> Option<TlsSession> {
        match &self.stream {
            Stream::Tls(stream) => TlsSession::of(stream.get_ref().1),
            Stream::Proxied(link) => link.client_tls(),
            Stream::Plain(_) | Stream::Upgrading => None,
        }
    }

    /// Completes when the client closes the connection or the stream fails. Cancel-safe.
    ///
    /// It is polled while a statement runs, so that the statement can be cancelled if the client disconnects.
    pub async fn closed(&self) {
        let socket = match &self.stream {
            Stream::Plain(stream) => stream,
            Stream::Tls(stream) => stream.get_ref().0,
            Stream::Proxied(link) => return Box::pin(link.closed()).await,
            Stream::Upgrading => return,
        };
        let mut byte = [0u8; 1];
        if !self.input.is_empty() || socket.peek(&mut byte).await.is_ok_and(|read| read > 0) {
            // The next command has arrived, so the client is alive.
            std::future::pending::<()>().await;
        }
    }

    /// Discards all input until the client closes the connection or the stream fails. Cancel-safe.
    pub async fn discard_until_closed(&mut self) {
        loop {
            self.input.clear();
            self.input.reserve(READ_BYTES);
            if !self.stream.read_buf(&mut self.input, READ_BYTES).await.is_ok_and(|read| read > 0) {
                return;
            }
        }
    }

    /// Reads and discards a bounded amount of pending input, so that the client receives the final error
    /// packet instead of a TCP reset.
    pub async fn drain(&mut self) {
        let drain = async {
            let mut remaining = DRAINED_BYTES_MAX;
            while remaining > 0 {
                self.input.clear();
                self.input.reserve(READ_BYTES);
                match self.stream.read_buf(&mut self.input, READ_BYTES).await {
                    Ok(read) if read > 0 => remaining = remaining.saturating_sub(read),
                    _ => return,
                }
            }
        };
        let _ = tokio::time::timeout(DRAIN_TIME_MAX, drain).await;
    }

    /// Shuts down the stream.
    pub async fn shutdown(&mut self) {
        let _ = match &mut self.stream {
            Stream::Plain(stream) => stream.shutdown().await,
            // This writes an alert, which a stalled client does not take.
            Stream::Tls(stream) => self.limits.run(DRAIN_TIME_MAX, stream.shutdown()).await,
            Stream::Proxied(link) => return Box::pin(link.close()).await,
            Stream::Upgrading => Ok(()),
        };
    }
}

#[cfg(test)]
mod tests {
    use tokio_util::sync::CancellationToken;

    use super::*;
    use futures::FutureExt;
    use tokio::net::TcpListener;

    async fn pair() -> (PacketIo, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (server, _) = listener.accept().await.unwrap();
        let timeout = Duration::from_secs(60);
        let limits =
            WaitLimits { read_timeout: timeout, write_timeout: timeout, ended: CancellationToken::new() };
        (PacketIo::new(server, 64 << 20, limits), client)
    }

    #[tokio::test]
    async fn pipelined_packets_are_read_one_by_one() {
        let (mut io, mut client) = pair().await;
        client.write_all(b"\x01\0\0\0a\x02\0\0\x01bc\0\0\0\x02").await.unwrap();
        assert_eq!(&io.read().await.unwrap()[..], b"a");
        assert_eq!(&io.read().await.unwrap()[..], b"bc");
        assert_eq!(&io.read().await.unwrap()[..], b"");
    }

    #[tokio::test]
    async fn idle_connection_has_no_output_buffer() {
        let (mut io, _client) = pair().await;
        io.write(b"response");
        io.flush().await.unwrap();
        io.begin_command(InputMemory::default());
        assert_eq!(io.out.capacity(), 0);
    }

    #[tokio::test]
    async fn idle_connection_frees_the_buffer_of_a_large_command() {
        let (mut io, client) = pair().await;
        let mut client = PacketIo::new(client, 64 << 20, io.limits.clone());
        client.write(&vec![0; IDLE_BUFFER_BYTES_MAX + 1]);
        client.flush().await.unwrap();
        drop(io.read().await.unwrap());
        io.begin_command(InputMemory::default());
        assert!(!io.input.try_reclaim(IDLE_BUFFER_BYTES_MAX + 1));
    }

    #[tokio::test]
    async fn command_that_was_read_ahead_hides_a_disconnect() {
        let (mut io, mut client) = pair().await;
        client.write_all(b"\x08\0\0\0\x03DO 1234\x01\0\0\0\x01").await.unwrap();
        drop(client);
        io.begin_command(InputMemory::default());
        assert_eq!(&io.read().await.unwrap()[..], b"\x03DO 1234");
        assert_eq!(io.stream.read_buf(&mut BytesMut::new(), 1).await.unwrap(), 0, "one read takes both");
        assert!(io.closed().now_or_never().is_none());
    }

    #[tokio::test]
    async fn waits_for_a_stalled_client_end() {
        let (mut io, mut client) = pair().await;
        io.limits.read_timeout = Duration::from_millis(20);
        io.begin_command(InputMemory::default());
        client.write_all(b"\x09\0\0\0half").await.unwrap();
        assert!(
            matches!(io.read().await, Err(PacketError::Io(error)) if error.kind() == io::ErrorKind::TimedOut)
        );
        io.write(&vec![0; 64 << 20]);
        let patient = std::mem::replace(&mut io.limits.write_timeout, Duration::from_millis(20));
        assert_eq!(io.flush().await.unwrap_err().kind(), io::ErrorKind::TimedOut);
        io.limits.write_timeout = patient;
        io.limits.ended.cancel();
        assert_eq!(io.flush().await.unwrap_err().kind(), io::ErrorKind::ConnectionAborted);
    }

    #[tokio::test]
    async fn payloads_of_16_mib_are_split_and_joined() {
        for length in [PACKET_PAYLOAD_BYTES_MAX - 1, PACKET_PAYLOAD_BYTES_MAX, PACKET_PAYLOAD_BYTES_MAX + 1] {
            let (mut writer, client) = pair().await;
            let mut reader = PacketIo::new(client, 64 << 20, writer.limits.clone());
            let payload: Vec<u8> = (0..length).map(|i| (i % 251) as u8).collect();
            writer.write(&payload);
            let (written, read) = tokio::join!(writer.flush(), reader.read());
            written.unwrap();
            assert!(read.unwrap() == payload, "payload of {length} bytes differs");
            assert_eq!(writer.sequence, if length < PACKET_PAYLOAD_BYTES_MAX { 1 } else { 2 });
        }
    }

    #[tokio::test]
    async fn packets_span_compressed_frames() {
        for algorithm in [Algorithm::Zlib, Algorithm::Zstd { level: 1 }] {
            let (mut writer, client) = pair().await;
            let mut reader = PacketIo::new(client, 64 << 20, writer.limits.clone());
            writer.start_compression(algorithm).unwrap();
            reader.start_compression(algorithm).unwrap();
            let long: Vec<u8> = (0..2 * FRAME_DATA_BYTES_MAX).map(|i| (i % 251) as u8).collect();
            writer.write(b"a");
            writer.write(&long);
            writer.flush().await.unwrap();
            assert_eq!(&reader.read().await.unwrap()[..], b"a");
            assert!(reader.read().await.unwrap() == long);
            assert_eq!(reader.sequence, 3);
        }
    }

    #[tokio::test]
    async fn limits_and_order_are_enforced() {
        let (mut io, mut client) = pair().await;
        io.set_payload_bytes_max(8);
        client.write_all(b"\x09\0\0\0").await.unwrap();
        assert!(matches!(io.read().await, Err(PacketError::TooLarge { limit_bytes: 8 })));
        let (mut io, mut client) = pair().await;
        client.write_all(b"\x01\0\0\x05a").await.unwrap();
        assert!(matches!(io.read().await, Err(PacketError::OutOfOrder { expected: 0, got: 5 })));
        let (mut io, client) = pair().await;
        drop(client);
        assert!(matches!(io.read().await, Err(PacketError::Io(_))));
        io.closed().await;
    }
}
