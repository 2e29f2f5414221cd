//! Metadata of events. Source: MySQL manual, "CREATE EVENT Statement".

use serde::{Deserialize, Serialize};

use super::program::{ProgramDetail, StoredProgram};
use rutile_parser::ast::EventStatus;

/// The schedule and state of an event.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct EventInfo {
    pub schedule: Schedule,
    pub status: EventStatus,
    /// `ON COMPLETION PRESERVE`: the event is disabled instead of dropped when it expires.
    pub preserve: bool,
    /// The `time_zone` of the session that defined the schedule.
    pub time_zone: String,
}

/// The times at which an event runs, in seconds since the Unix epoch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Schedule {
    At {
        time_s: i64,
    },
    /// The interval is `months` or `seconds`; the other is zero.
    Every {
        /// The quantity as SHOW CREATE EVENT prints it, quoted for a compound unit.
        value: String,
        /// The name of the unit, such as `DAY_HOUR`.
        unit: String,
        months: u32,
        seconds: u64,
        starts_s: i64,
        ends_s: Option<i64>,
    },
}

impl Schedule {
    /// Returns the time after which the event is no longer due, if there is one.
    pub fn end_s(&self) -> Option<i64> {
        match self {
            Schedule::At { time_s } => Some(*time_s),
            Schedule::Every { ends_s, .. } => *ends_s,
        }
    }
}

impl StoredProgram {
    /// Returns the schedule and state, if this is an event.
    pub fn event(&self) -> Option<&EventInfo> {
        if let ProgramDetail::Event(event) = &self.detail { Some(event) } else { None }
    }
}
