//! Protocol compression with zlib or zstd (MySQL manual, "Connection Compression Control").
//!
//! After login, the stream of packets is cut into frames, without regard to packet boundaries:
//!
//! ```text
//! body length (3 B) | sequence (1 B) | uncompressed length (3 B) | body
//! ```
//!
//! An uncompressed length of 0 means that the body is stored as is. Each frame is compressed independently.

use std::io;

use bytes::BytesMut;
use flate2::{FlushCompress, FlushDecompress, Status};
use mysql_common::constants::CapabilityFlags;

use rutile_error::{Error, Result};

/// Size of a frame's header.
pub const FRAME_HEADER_BYTES: usize = 7;
/// The most data in a frame that the server sends. It bounds the time that compression holds a worker.
pub const FRAME_DATA_BYTES_MAX: usize = 128 << 10;
/// Shorter data is stored as is, as in MySQL.
const COMPRESSED_BYTES_MIN: usize = 50;
const ZLIB_LEVEL: u8 = 6;
const ZSTD_LEVEL_MAX: u8 = 22;

/// A negotiated compression algorithm.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Algorithm {
    Zlib,
    Zstd { level: u8 },
}

impl Algorithm {
    /// Returns the capabilities to offer. `permitted` is the value of `protocol_compression_algorithms`.
    pub fn capabilities(permitted: &str) -> CapabilityFlags {
        let mut capabilities = CapabilityFlags::empty();
        capabilities.set(CapabilityFlags::CLIENT_COMPRESS, permitted.contains("zlib"));
        capabilities.set(CapabilityFlags::CLIENT_ZSTD_COMPRESSION_ALGORITHM, permitted.contains("zstd"));
        capabilities
    }

    /// Chooses the algorithm for a client with the capabilities `requested`. Like MySQL, it prefers zlib.
    ///
    /// # Errors
    ///
    /// Fails if the zstd level is invalid, or if there is no common algorithm and uncompressed connections
    /// are not `permitted`.
    pub fn negotiate(
        permitted: &str,
        requested: CapabilityFlags,
        zstd_level: u8,
    ) -> Result<Option<Algorithm>> {
        let first = |capabilities: CapabilityFlags| {
            if capabilities.contains(CapabilityFlags::CLIENT_COMPRESS) {
                return Some(Algorithm::Zlib);
            }
            let zstd = capabilities.contains(CapabilityFlags::CLIENT_ZSTD_COMPRESSION_ALGORITHM);
            zstd.then_some(Algorithm::Zstd { level: zstd_level })
        };
        match first(requested & Algorithm::capabilities(permitted)) {
            Some(Algorithm::Zstd { level }) if !(1..=ZSTD_LEVEL_MAX).contains(&level) => {
                Err(Error::WrongCompressionLevel)
            }
            None if !permitted.contains("uncompressed") => Err(Error::WrongCompressionAlgorithm {
                algorithm: first(requested).map_or("uncompressed", Algorithm::name),
            }),
            algorithm => Ok(algorithm),
        }
    }

    /// Returns the value of the status variable `Compression_algorithm`.
    pub fn name(self) -> &'static str {
        match self {
            Algorithm::Zlib => "zlib",
            Algorithm::Zstd { .. } => "zstd",
        }
    }

    /// Returns the value of the status variable `Compression_level`.
    pub fn level(self) -> u8 {
        match self {
            Algorithm::Zlib => ZLIB_LEVEL,
            Algorithm::Zstd { level } => level,
        }
    }
}

/// The header of a frame.
pub struct FrameHeader {
    pub body_bytes: usize,
    pub sequence: u8,
    /// The length of the decompressed body, or 0 if the body is stored as is.
    pub data_bytes: usize,
}

impl FrameHeader {
    /// Decodes the first [`FRAME_HEADER_BYTES`] of `frame`.
    pub fn decode(frame: &[u8]) -> FrameHeader {
        let length = |at: usize| u32::from_le_bytes([frame[at], frame[at + 1], frame[at + 2], 0]) as usize;
        FrameHeader { body_bytes: length(0), sequence: frame[3], data_bytes: length(4) }
    }
}

/// The compression contexts of a connection, which are reused for all its frames.
pub enum FrameCodec {
    Zlib(flate2::Compress, flate2::Decompress),
    Zstd(zstd::bulk::Compressor<'static>, zstd::bulk::Decompressor<'static>),
}

impl FrameCodec {
    /// Creates the contexts.
    ///
    /// # Errors
    ///
    /// Fails if the zstd library rejects the level.
    pub fn new(algorithm: Algorithm) -> io::Result<FrameCodec> {
        Ok(match algorithm {
            Algorithm::Zlib => FrameCodec::Zlib(
                flate2::Compress::new(flate2::Compression::new(ZLIB_LEVEL.into()), true),
                flate2::Decompress::new(true),
            ),
            Algorithm::Zstd { level } => {
                FrameCodec::Zstd(zstd::bulk::Compressor::new(level.into())?, zstd::bulk::Decompressor::new()?)
            }
        })
    }

    /// Returns the frame for `data`, which must not exceed [`FRAME_DATA_BYTES_MAX`]. Data that does not
    /// shrink is stored as is.
    pub fn encode(&mut self, data: &[u8], sequence: u8) -> Vec<u8> {
        let mut frame = vec![0; FRAME_HEADER_BYTES + data.len()];
        let (header, body) = frame.split_at_mut(FRAME_HEADER_BYTES);
        let compressed_bytes = match self {
            _ if data.len() < COMPRESSED_BYTES_MIN => None,
            FrameCodec::Zlib(compressor, _) => {
                compressor.reset();
                let status = compressor.compress(data, body, FlushCompress::Finish);
                matches!(status, Ok(Status::StreamEnd)).then(|| compressor.total_out() as usize)
            }
            FrameCodec::Zstd(compressor, _) => compressor.compress_to_buffer(data, body).ok(),
        };
        let (body_bytes, data_bytes) = match compressed_bytes {
            Some(compressed_bytes) => (compressed_bytes, data.len()),
            None => {
                body.copy_from_slice(data);
                (data.len(), 0)
            }
        };
        header[..3].copy_from_slice(&body_bytes.to_le_bytes()[..3]);
        header[3] = sequence;
        header[4..].copy_from_slice(&data_bytes.to_le_bytes()[..3]);
        frame.truncate(FRAME_HEADER_BYTES + body_bytes);
        frame
    }

    /// Appends the data of a frame to `out`. Returns `false` if the body is corrupt or does not have the
    /// announced length, which is never exceeded.
    #[must_use]
    pub fn decode(&mut self, header: &FrameHeader, body: &[u8], out: &mut BytesMut) -> bool {
        if header.data_bytes == 0 {
            out.extend_from_slice(body);
            return true;
        }
        let start = out.len();
        out.resize(start + header.data_bytes, 0);
        let data = &mut out[start..];
        let decoded_bytes = match self {
            FrameCodec::Zlib(_, decompressor) => {
                decompressor.reset(true);
                let status = decompressor.decompress(body, data, FlushDecompress::Finish);
                matches!(status, Ok(Status::StreamEnd)).then(|| decompressor.total_out() as usize)
            }
            FrameCodec::Zstd(_, decompressor) => decompressor.decompress_to_buffer(body, data).ok(),
        };
        decoded_bytes == Some(header.data_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALGORITHMS: [Algorithm; 2] = [Algorithm::Zlib, Algorithm::Zstd { level: 3 }];

    #[test]
    fn only_data_that_shrinks_is_compressed() {
        let noise: Vec<u8> = (0..1000).map(|_| rand::random()).collect();
        for algorithm in ALGORITHMS {
            let mut codec = FrameCodec::new(algorithm).unwrap();
            for (data, is_compressed) in [(&noise[..], false), (&[7; 1000][..], true), (&[7; 49][..], false)]
            {
                let frame = codec.encode(data, 5);
                let header = FrameHeader::decode(&frame);
                assert_eq!((header.sequence, header.data_bytes != 0), (5, is_compressed));
                assert_eq!(header.body_bytes, frame.len() - FRAME_HEADER_BYTES);
                let mut out = BytesMut::new();
                assert!(codec.decode(&header, &frame[FRAME_HEADER_BYTES..], &mut out));
                assert_eq!(&out[..], data);
            }
        }
    }

    #[test]
    fn wrong_length_and_truncated_body_are_rejected() {
        for algorithm in ALGORITHMS {
            let mut codec = FrameCodec::new(algorithm).unwrap();
            let frame = codec.encode(&[7; 1000], 0);
            let body = &frame[FRAME_HEADER_BYTES..];
            for (data_bytes, body) in [(999, body), (1001, body), (1000, &body[..body.len() / 2])] {
                let header = FrameHeader { data_bytes, ..FrameHeader::decode(&frame) };
                assert!(!codec.decode(&header, body, &mut BytesMut::new()), "{algorithm:?} {data_bytes}");
            }
        }
    }

    #[test]
    fn negotiation_follows_the_permitted_algorithms() {
        let none = CapabilityFlags::empty();
        let both = Algorithm::capabilities("zlib,zstd");
        assert_eq!(Algorithm::negotiate("zlib,zstd", both, 3), Ok(Some(Algorithm::Zlib)));
        assert_eq!(Algorithm::negotiate("zstd", both, 7), Ok(Some(Algorithm::Zstd { level: 7 })));
        assert_eq!(Algorithm::negotiate("zstd", both, 23), Err(Error::WrongCompressionLevel));
        assert_eq!(Algorithm::negotiate("uncompressed", both, 3), Ok(None));
        assert_eq!(Algorithm::negotiate("zlib", none, 0).map_err(|error| error.code()), Err(3922));
    }
}
