//! The source of the master keys: a file, or a command that asks a key service.
//!
//! Either supplies one key of 32 bytes per line, in hexadecimal or Base64. The first is the current one. Empty lines and
//! those that start with `#` are skipped.

use std::fmt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use base64::Engine as _;

use crate::cipher::{Secret, random};
use crate::error::{Error, Result};

const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);

/// Where the master keys come from.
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
            KeySource::File(path) => std::fs::read(path).map_err(|e| e.to_string()),
            KeySource::Command(command) => run(command).map_err(|e| e.to_string()),
        };
        let keys = bytes.and_then(|bytes| parse_keys(&String::from_utf8_lossy(&bytes)));
        keys.map_err(|reason| Error::Source { from: self.to_string(), reason })
    }
}

/// Omits the text of a command, which may hold credentials.
impl fmt::Display for KeySource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            KeySource::File(path) => write!(f, "{}", path.display()),
            KeySource::Command(_) => f.write_str("the key command"),
        }
    }
}

fn run(command: &str) -> std::io::Result<Vec<u8>> {
    let mut child = Command::new("/bin/sh")
        .args(["-c", command])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    let started = Instant::now();
    while child.try_wait()?.is_none() {
        if started.elapsed() > COMMAND_TIMEOUT {
            child.kill()?;
            child.wait()?;
            return Err(std::io::Error::other(format!("it did not finish within {COMMAND_TIMEOUT:?}")));
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    let output = child.wait_with_output()?;
    if output.status.success() {
        return Ok(output.stdout);
    }
    let messages = String::from_utf8_lossy(&output.stderr);
    let last = messages.lines().rfind(|line| !line.trim().is_empty()).unwrap_or("no message");
    Err(std::io::Error::other(format!("{} ({})", last.trim(), output.status)))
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
    use super::*;

    #[test]
    fn command_supplies_keys_or_one_line_without_secrets() {
        let read = |command: &str| KeySource::parse(&format!("command:{command}")).read();
        let keys = read(&format!("echo '# new'; echo {}; echo; echo {}=", "01".repeat(32), "A".repeat(43)));
        assert_eq!(keys.unwrap(), [[1; 32], [0; 32]]);
        for (command, expected) in [
            ("echo secret", "line 1 is not a key"),
            ("true secret", "there is no key"),
            ("echo secret; echo first >&2; echo denied >&2; exit 3", "denied (exit status: 3)"),
        ] {
            let message = read(command).unwrap_err().to_string();
            assert!(
                message.contains(expected) && !message.contains("secret") && !message.contains('\n'),
                "{message}"
            );
        }
    }
}
