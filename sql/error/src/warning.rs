//! The conditions that SHOW WARNINGS lists.

/// Severity of a condition, as shown by SHOW WARNINGS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WarningLevel {
    Note,
    Warning,
    Error,
}

/// One row of SHOW WARNINGS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Warning {
    pub level: WarningLevel,
    pub code: u16,
    pub message: String,
}

impl Warning {
    /// Cuts a message that is to be stored, since it may quote a value of any length.
    #[must_use]
    pub fn shorten(message: String) -> String {
        const BYTES_MAX: usize = 4096;
        if message.len() <= BYTES_MAX {
            message
        } else {
            message[..message.floor_char_boundary(BYTES_MAX)].to_owned()
        }
    }
}
