//! The source of the master keys: a file, or a command that asks a key service.
//!
//! Either supplies one key of 32 bytes per line, in hexadecimal or Base64. The first key is the current
//! master key. Empty lines and lines that start with `#` are skipped.

use std::fmt;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use base64::Engine as _;

use crate::cipher::{Secret, random};
use crate::error::{Error, Result};

const TIMEOUT: Duration = Duration::from_secs(20);
/// Bounds what is read from a device or a command that never ends.
const INPUT_BYTES_MAX: usize = 1 << 20;

/// The source of the master keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeySource {
    File(PathBuf),
    /// A shell command that prints the keys.
    Command(String),
}

/// Returns a new random master key, as a line for a [`KeySource`].
#[must_use]
pub fn generate_key() -> String {
    hex::encode(random::<32>())
}

impl KeySource {
    /// Reads the value of the option: `command:COMMAND`, `file:PATH` or a path.
    #[must_use]
    pub fn parse(text: &str) -> KeySource {
        match text.strip_prefix("command:") {
            Some(command) => KeySource::Command(command.to_owned()),
            None => KeySource::File(text.strip_prefix("file:").unwrap_or(text).into()),
        }
    }

    /// Returns at least one key.
    pub(crate) fn read(&self) -> Result<Vec<Secret>> {
        let bytes = match self {
            KeySource::File(path) => read_file(path, TIMEOUT).map_err(|e| e.to_string()),
            KeySource::Command(command) => run(command, TIMEOUT).map_err(|e| e.to_string()),
        };
        let keys = bytes.and_then(|bytes| parse_keys(&String::from_utf8_lossy(&bytes)));
        keys.map_err(|reason| Error::Source { from: self.to_string(), reason })
    }
}

/// Omits the text of a command, which may hold credentials, and a key that was mistaken for a path.
impl fmt::Display for KeySource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            KeySource::File(path) if parse_keys(&path.to_string_lossy()).is_ok() => {
                f.write_str("--encryption-key, which must name a file with the key, and not the key itself")
            }
            KeySource::File(path) => write!(f, "{}", path.display()),
            KeySource::Command(_) => f.write_str("the key command"),
        }
    }
}

/// Appends to `bytes` what `input` has, up to its end or until it would block.
fn read_available(input: impl Read, bytes: &mut Vec<u8>) -> io::Result<()> {
    match input.take(INPUT_BYTES_MAX as u64 + 1).read_to_end(bytes) {
        Err(e) if e.kind() != io::ErrorKind::WouldBlock => Err(e),
        _ if bytes.len() > INPUT_BYTES_MAX => Err(io::Error::other("it supplies too much text")),
        _ => Ok(()),
    }
}

/// Reads on another thread, which is left behind if the file system hangs.
fn read_file(path: &Path, timeout: Duration) -> io::Result<Vec<u8>> {
    let path = path.to_owned();
    let (sender, receiver) = std::sync::mpsc::sync_channel(1);
    std::thread::Builder::new().name("key-file".to_owned()).spawn(move || {
        let mut bytes = Vec::new();
        let read = File::open(path).and_then(|file| read_available(file, &mut bytes));
        let _ = sender.send(read.map(|()| bytes));
    })?;
    receiver
        .recv_timeout(timeout)
        .map_err(|_| io::Error::other(format!("it could not be read within {timeout:?}")))?
}

/// Returns a pipe whose reads do not block. Only sockets have a method that turns blocking off, but the
/// method works on any descriptor.
fn polled_pipe() -> io::Result<(File, io::PipeWriter)> {
    let (reader, writer) = io::pipe()?;
    let reader = UnixStream::from(OwnedFd::from(reader));
    reader.set_nonblocking(true)?;
    Ok((File::from(OwnedFd::from(reader)), writer))
}

/// Waits for the command's exit, and not for the end of its output, which an agent that it has started may
/// keep open.
fn run(command: &str, timeout: Duration) -> io::Result<Vec<u8>> {
    let (stdout, to_stdout) = polled_pipe()?;
    let (stderr, to_stderr) = polled_pipe()?;
    let mut child = Command::new("/bin/sh")
        .args(["-c", command])
        .stdin(Stdio::null())
        .stdout(to_stdout)
        .stderr(to_stderr)
        .spawn()?;
    let started = Instant::now();
    let mut output = Vec::new();
    let mut messages = Vec::new();
    let mut wait = || -> io::Result<ExitStatus> {
        while started.elapsed() < timeout {
            let status = child.try_wait()?;
            read_available(&stdout, &mut output)?;
            read_available(&stderr, &mut messages)?;
            match status {
                Some(status) => return Ok(status),
                None => std::thread::sleep(Duration::from_millis(5)),
            }
        }
        Err(io::Error::other(format!("it did not finish within {timeout:?}")))
    };
    let status = wait();
    child.kill()?;
    child.wait()?;
    let status = status?;
    if status.success() {
        return Ok(output);
    }
    let messages = String::from_utf8_lossy(&messages);
    let last = messages.lines().rfind(|line| !line.trim().is_empty()).unwrap_or("no message");
    Err(io::Error::other(format!("{} ({status})", last.trim())))
}

fn parse_keys(text: &str) -> std::result::Result<Vec<Secret>, String> {
    const ADVICE: &str = "`rutile encrypt --generate-key FILE` creates one";
    let mut keys = Vec::new();
    for (number, line) in (1..).zip(text.lines().map(str::trim)) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let bytes = hex::decode(line).ok().or_else(|| base64::prelude::BASE64_STANDARD.decode(line).ok());
        match bytes.and_then(|bytes| Secret::try_from(bytes).ok()) {
            Some(key) => keys.push(key),
            None => {
                return Err(format!(
                    "line {number} is not a key of 32 bytes in hexadecimal or Base64; {ADVICE}"
                ));
            }
        }
    }
    if keys.is_empty() { Err(format!("there is no key; {ADVICE}")) } else { Ok(keys) }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;

    use super::*;

    #[test]
    fn command_supplies_keys_or_one_line_without_secrets() {
        let read = |command: &str| KeySource::parse(&format!("command:{command}")).read();
        let keys = read(&format!("echo '# new'; echo {}; echo; echo {}=", "01".repeat(32), "A".repeat(43)));
        assert_eq!(keys.unwrap(), [[1; 32], [0; 32]]);
        for (command, expected) in [
            ("echo secret", "line 1 is not a key"),
            ("true secret", "there is no key"),
            ("yes secret", "too much text"),
            ("echo secret; echo first >&2; echo denied >&2; exit 3", "denied (exit status: 3)"),
        ] {
            let message = read(command).unwrap_err().to_string();
            assert!(
                message.contains(expected) && !message.contains("secret") && !message.contains('\n'),
                "{message}"
            );
        }
    }

    #[test]
    fn no_source_is_awaited_forever() {
        // The loop stands for an agent, and ends when its output is closed.
        let with_agent = "(while echo >&2; do sleep 1; done) & head -c 200000 /dev/zero >&2; echo key";
        assert_eq!(run(with_agent, TIMEOUT).unwrap(), b"key\n");
        let hung = run("exec sleep 600", Duration::from_millis(20));
        assert!(hung.unwrap_err().to_string().contains("did not finish"));
        assert!(KeySource::parse("/dev/zero").read().is_err());
        let (reader, _writer) = io::pipe().unwrap();
        let hung = read_file(format!("/dev/fd/{}", reader.as_raw_fd()).as_ref(), Duration::from_millis(20));
        assert!(hung.unwrap_err().to_string().contains("could not be read"));
    }

    #[test]
    fn key_in_place_of_a_path_is_not_repeated() {
        let key = generate_key();
        let message = KeySource::parse(&key).read().unwrap_err().to_string();
        assert!(!message.contains(&key) && message.contains("must name a file"), "{message}");
    }
}
