//! The transfer of a client's file to LOAD DATA LOCAL.
//!
//! A client sends its file only once, but a statement restarts after a write conflict, a lock wait or a
//! schema change. The bytes are therefore spooled as they are read. A later attempt replays the spool and
//! then continues with the rest of the transfer, so the statement can be retried like any other.
//!
//! The file ends only with the client's empty packet. A transfer that stops in any other way is an error, so
//! a partial file is never committed.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use rutile_base::spill::SpillFile;
use tokio::sync::{Mutex, mpsc, oneshot};

use rutile_error::{Error, Result};

/// Number of chunks that the connection may receive ahead of the statement.
const CHUNKS_MAX: usize = 8;
/// Size at which the spool's buffer is moved to its temporary file, and the size of a replayed chunk.
const BUFFER_BYTES: usize = 1 << 20;

/// The statement's end of the transfer. All attempts of a statement use clones of the same value.
#[derive(Clone)]
pub struct LocalFiles {
    transfer: Arc<Mutex<Transfer>>,
}

/// The statement's request for the file.
pub struct LocalFileRequest {
    /// Path of the file on the client.
    pub path: String,
    /// Takes the contents of the file, followed by an empty chunk.
    pub chunks: mpsc::Sender<Bytes>,
}

struct Transfer {
    /// Present until the file has been requested.
    request: Option<(oneshot::Sender<LocalFileRequest>, mpsc::Sender<Bytes>)>,
    chunks: mpsc::Receiver<Bytes>,
    is_complete: bool,
    received_bytes: u64,
    /// The bytes received so far, or the reason that they could not be kept.
    spool: io::Result<Spool>,
}

impl LocalFiles {
    /// Creates the statement's end and the connection's end of a transfer.
    pub fn channel() -> (LocalFiles, oneshot::Receiver<LocalFileRequest>) {
        let (request, requested) = oneshot::channel();
        let (sender, chunks) = mpsc::channel(CHUNKS_MAX);
        let transfer = Transfer {
            request: Some((request, sender)),
            chunks,
            is_complete: false,
            received_bytes: 0,
            spool: Ok(Spool::default()),
        };
        (LocalFiles { transfer: Arc::new(Mutex::new(transfer)) }, requested)
    }

    /// Returns a reader at the start of the file. The first call requests the file from the client.
    ///
    /// # Errors
    ///
    /// Returns `LocalInfileDisabled` if the connection does not serve the request.
    pub async fn open(&self, path: &str) -> Result<LocalFileReader> {
        if let Some((request, chunks)) = self.transfer.lock().await.request.take() {
            let sent = request.send(LocalFileRequest { path: path.to_owned(), chunks });
            sent.map_err(|_| Error::LocalInfileDisabled)?;
        }
        Ok(LocalFileReader { transfer: Arc::clone(&self.transfer), offset: 0 })
    }
}

/// Reads the client's file for one attempt of the statement.
pub struct LocalFileReader {
    transfer: Arc<Mutex<Transfer>>,
    offset: u64,
}

impl LocalFileReader {
    /// Returns the next chunk, or `None` at the end of the file. If the future is dropped, the statement must
    /// not be retried.
    ///
    /// # Errors
    ///
    /// Returns `QueryInterrupted` if the transfer broke off, or `Internal` if the spool cannot be replayed.
    pub async fn read(&mut self) -> Result<Option<Bytes>> {
        let mut transfer = self.transfer.lock().await;
        let chunk = if self.offset < transfer.received_bytes {
            Some(transfer.replay(self.offset).await?)
        } else {
            transfer.receive().await?
        };
        self.offset += chunk.as_ref().map_or(0, |chunk| chunk.len() as u64);
        Ok(chunk)
    }
}

impl Transfer {
    async fn receive(&mut self) -> Result<Option<Bytes>> {
        if self.is_complete {
            return Ok(None);
        }
        let chunk = self.chunks.recv().await.ok_or(Error::QueryInterrupted)?;
        if chunk.is_empty() {
            self.is_complete = true;
            return Ok(None);
        }
        self.received_bytes += chunk.len() as u64;
        // Most statements never restart, so a failure to spool is reported only by a replay.
        if let Ok(spool) = &mut self.spool
            && let Err(error) = spool.append(&chunk).await
        {
            self.spool = Err(error);
        }
        Ok(Some(chunk))
    }

    async fn replay(&self, offset: u64) -> Result<Bytes> {
        let failed = |error: &io::Error| {
            Error::internal(format!("cannot restart LOAD DATA LOCAL after a conflict: {error}"))
        };
        self.spool.as_ref().map_err(failed)?.read(offset).await.map_err(|error| failed(&error))
    }
}

/// Bytes in a spill file, followed by those in a buffer. Small inputs never reach the disk.
#[derive(Default)]
struct Spool {
    file: Option<Arc<SpillFile>>,
    file_bytes: u64,
    buffer: Vec<u8>,
}

impl Spool {
    async fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.buffer.extend_from_slice(bytes);
        if self.buffer.len() < BUFFER_BYTES {
            return Ok(());
        }
        let file = self.file.take();
        let buffer = std::mem::take(&mut self.buffer);
        self.file_bytes += buffer.len() as u64;
        let write = move || {
            let file = match file {
                Some(file) => file,
                None => Arc::new(SpillFile::create()?),
            };
            file.append(&buffer).map(|_| file)
        };
        self.file = Some(tokio::task::spawn_blocking(write).await??);
        Ok(())
    }

    /// Returns some of the bytes from `offset` on, which must be less than the spool's length.
    async fn read(&self, offset: u64) -> io::Result<Bytes> {
        let Some(file) = self.file.clone().filter(|_| offset < self.file_bytes) else {
            return Ok(Bytes::copy_from_slice(&self.buffer[(offset - self.file_bytes) as usize..]));
        };
        let mut chunk = vec![0; (self.file_bytes - offset).min(BUFFER_BYTES as u64) as usize];
        let read = move || file.read_exact_at(&mut chunk, offset).map(|()| Bytes::from(chunk));
        tokio::task::spawn_blocking(read).await?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn read_to_end(files: &LocalFiles) -> Result<Vec<u8>> {
        let mut reader = files.open("f").await?;
        let mut contents = Vec::new();
        while let Some(chunk) = reader.read().await? {
            contents.extend_from_slice(&chunk);
        }
        Ok(contents)
    }

    #[tokio::test]
    async fn every_attempt_reads_the_whole_file() {
        let contents: Bytes = (0..3 * BUFFER_BYTES + 5).map(|i| (i % 251) as u8).collect();
        let (files, requested) = LocalFiles::channel();
        let sent = contents.clone();
        tokio::spawn(async move {
            let request = requested.await.unwrap();
            for chunk in sent.chunks(300_000).chain([&[][..]]) {
                request.chunks.send(sent.slice_ref(chunk)).await.unwrap();
            }
        });
        // The first attempt stops with bytes in the temporary file, in the buffer and still to be sent.
        let mut reader = files.open("f").await.unwrap();
        for _ in 0..5 {
            reader.read().await.unwrap().unwrap();
        }
        for _ in 0..2 {
            assert!(read_to_end(&files).await.unwrap() == contents);
        }
    }

    #[tokio::test]
    async fn broken_transfer_is_not_the_end_of_the_file() {
        let (files, requested) = LocalFiles::channel();
        tokio::spawn(async move { requested.await.unwrap().chunks.send(Bytes::from_static(b"1\n")).await });
        assert_eq!(read_to_end(&files).await, Err(Error::QueryInterrupted));
    }
}
