//! Framing: `length (4 B, little endian) | Protocol Buffers message`. A frame is received wholly or not at all.
//!
//! The buffers hold no memory while they are empty, apart from a small block, because most connections are idle.

use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use prost::Message;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::protocol::{ToProxy, ToServer};

const HEADER_BYTES: usize = 4;
/// Maximum amount that one system call reads.
const READ_BYTES: usize = 32 << 10;
/// An empty buffer keeps at most this much memory.
const IDLE_BUFFER_BYTES_MAX: usize = 4 << 10;

/// The frames of one direction.
pub trait Frame: Sized {
    /// The message that holds one frame.
    type Envelope: Message + Default;

    fn wrap(self) -> Self::Envelope;

    /// Returns `None` if the frame is of an unknown kind.
    fn unwrap(envelope: Self::Envelope) -> Option<Self>;
}

/// Holds a [`ToServer`].
#[derive(Message)]
pub struct ServerEnvelope {
    #[prost(oneof = "ToServer", tags = "1, 2, 3, 4, 5, 6, 7")]
    frame: Option<ToServer>,
}

/// Holds a [`ToProxy`].
#[derive(Message)]
pub struct ProxyEnvelope {
    #[prost(oneof = "ToProxy", tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11")]
    frame: Option<ToProxy>,
}

impl Frame for ToServer {
    type Envelope = ServerEnvelope;

    fn wrap(self) -> ServerEnvelope {
        ServerEnvelope { frame: Some(self) }
    }

    fn unwrap(envelope: ServerEnvelope) -> Option<ToServer> {
        envelope.frame
    }
}

impl Frame for ToProxy {
    type Envelope = ProxyEnvelope;

    fn wrap(self) -> ProxyEnvelope {
        ProxyEnvelope { frame: Some(self) }
    }

    fn unwrap(envelope: ProxyEnvelope) -> Option<ToProxy> {
        envelope.frame
    }
}

/// Returns the error for a peer that breaks the protocol.
pub fn violation(what: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

/// Reads at most `bytes_max`, which must not be 0, and passes them to `take`. It gets none at the end of the stream.
///
/// # Errors
///
/// Fails if the stream does.
pub fn poll_read_with<T>(
    stream: &mut (impl AsyncRead + Unpin),
    cx: &mut Context<'_>,
    bytes_max: usize,
    take: impl FnOnce(&[u8]) -> T,
) -> Poll<io::Result<T>> {
    let mut space = [MaybeUninit::uninit(); READ_BYTES];
    let mut read = ReadBuf::uninit(&mut space[..bytes_max.min(READ_BYTES)]);
    ready!(Pin::new(stream).poll_read(cx, &mut read))?;
    Poll::Ready(Ok(take(read.filled())))
}

/// Frees the memory of an empty buffer, unless that is small.
pub fn shrink_if_empty(buffer: &mut BytesMut) {
    // Unlike `capacity`, this includes the part that has been consumed.
    if buffer.is_empty() && buffer.try_reclaim(IDLE_BUFFER_BYTES_MAX + 1) {
        *buffer = BytesMut::new();
    }
}

/// Received bytes that do not form a whole frame yet.
#[derive(Default)]
pub struct FrameReader {
    buffer: BytesMut,
}

impl FrameReader {
    /// Returns the next frame of `stream`.
    ///
    /// # Errors
    ///
    /// Fails at the end of the stream, and for a frame that is malformed or larger than `bytes_max`.
    pub fn poll_frame<F: Frame>(
        &mut self,
        stream: &mut (impl AsyncRead + Unpin),
        cx: &mut Context<'_>,
        bytes_max: usize,
    ) -> Poll<io::Result<F>> {
        loop {
            if let Some(header) = self.buffer.first_chunk::<HEADER_BYTES>() {
                let length = u32::from_le_bytes(*header) as usize;
                if length > bytes_max {
                    return Poll::Ready(Err(violation("a frame is too large")));
                }
                if let Some(body) = self.buffer.get(HEADER_BYTES..HEADER_BYTES + length) {
                    let frame = F::Envelope::decode(body).ok().and_then(F::unwrap);
                    self.buffer.advance(HEADER_BYTES + length);
                    shrink_if_empty(&mut self.buffer);
                    return Poll::Ready(frame.ok_or_else(|| violation("a frame is malformed")));
                }
            }
            let append = |bytes: &[u8]| {
                self.buffer.extend_from_slice(bytes);
                bytes.len()
            };
            if ready!(poll_read_with(stream, cx, usize::MAX, append))? == 0 {
                return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
            }
        }
    }

    /// Like [`FrameReader::poll_frame`]. Cancel-safe.
    ///
    /// # Errors
    ///
    /// Fails as that does.
    pub async fn next<F: Frame>(
        &mut self,
        stream: &mut (impl AsyncRead + Unpin),
        bytes_max: usize,
    ) -> io::Result<F> {
        std::future::poll_fn(|cx| self.poll_frame(stream, cx, bytes_max)).await
    }
}

/// Bytes that have yet to be written.
#[derive(Default)]
pub struct Outbox {
    buffer: BytesMut,
    /// Whether the stream may hold back written bytes, as TLS does.
    needs_flush: bool,
}

impl Outbox {
    pub fn push_frame(&mut self, frame: impl Frame) {
        let envelope = frame.wrap();
        let length = envelope.encoded_len();
        self.buffer.reserve(HEADER_BYTES + length);
        self.buffer.extend_from_slice(&(length as u32).to_le_bytes());
        envelope.encode(&mut self.buffer).expect("the buffer grows");
    }

    pub fn push_bytes(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// Returns the number of bytes that the stream has not taken.
    pub fn pending_bytes(&self) -> usize {
        self.buffer.len()
    }

    /// Returns whether all bytes have been sent.
    pub fn is_flushed(&self) -> bool {
        self.buffer.is_empty() && !self.needs_flush
    }

    /// Writes and flushes all bytes.
    ///
    /// # Errors
    ///
    /// Fails if the stream does.
    pub fn poll_flush(
        &mut self,
        stream: &mut (impl AsyncWrite + Unpin),
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        while !self.buffer.is_empty() {
            match ready!(Pin::new(&mut *stream).poll_write(cx, &self.buffer))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.buffer.advance(written),
            }
            self.needs_flush = true;
        }
        if self.needs_flush {
            ready!(Pin::new(stream).poll_flush(cx))?;
            self.needs_flush = false;
            shrink_if_empty(&mut self.buffer);
        }
        Poll::Ready(Ok(()))
    }

    /// Like [`Outbox::poll_flush`]. Cancel-safe: the next flush writes the rest.
    ///
    /// # Errors
    ///
    /// Fails as that does.
    pub async fn flush(&mut self, stream: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        std::future::poll_fn(|cx| self.poll_flush(stream, cx)).await
    }
}

/// A connection between a proxy and a server, after the [`Hello`](crate::protocol::Hello).
pub struct FrameStream {
    pub stream: Box<dyn rutile_net::Stream>,
    pub reader: FrameReader,
    pub outbox: Outbox,
}

impl FrameStream {
    pub fn new(stream: Box<dyn rutile_net::Stream>) -> FrameStream {
        FrameStream { stream, reader: FrameReader::default(), outbox: Outbox::default() }
    }

    /// Sends a frame after those in the outbox.
    ///
    /// # Errors
    ///
    /// Fails if the stream does.
    pub async fn send(&mut self, frame: impl Frame) -> io::Result<()> {
        self.outbox.push_frame(frame);
        self.outbox.flush(&mut self.stream).await
    }

    /// See [`FrameReader::next`].
    ///
    /// # Errors
    ///
    /// Fails as that does.
    pub async fn receive<F: Frame>(&mut self, bytes_max: usize) -> io::Result<F> {
        self.reader.next(&mut self.stream, bytes_max).await
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[tokio::test]
    async fn frame_is_received_wholly_or_not_at_all() {
        let frames = [ToServer::Input(Bytes::from(vec![7; 300])), ToServer::Grant(()), ToServer::Attach(0)];
        let mut outbox = Outbox::default();
        let mut ends = Vec::new();
        for frame in frames.clone() {
            outbox.push_frame(frame);
            ends.push(outbox.pending_bytes());
        }
        for cut in 0..=outbox.pending_bytes() {
            let mut stream = &outbox.buffer[..cut];
            let mut reader = FrameReader::default();
            let mut received: Vec<ToServer> = Vec::new();
            while let Ok(frame) = reader.next(&mut stream, 1000).await {
                received.push(frame);
            }
            assert_eq!(received, frames[..ends.partition_point(|end| *end <= cut)]);
        }
    }

    #[tokio::test]
    async fn large_and_unknown_frames_are_refused() {
        for mut stream in [&b"\xff\xff\xff\x7f"[..], b"\x02\0\0\0\x78\x01"] {
            let error = FrameReader::default().next::<ToServer>(&mut stream, 1000).await.unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        }
    }
}
