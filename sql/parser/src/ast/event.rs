//! AST of events. Source: MySQL manual, "CREATE EVENT Statement" and "ALTER EVENT Statement".

use rutile_types::time::interval::IntervalUnit;
use serde::{Deserialize, Serialize};

use super::{AccountRef, Expr, ObjectName, ProgramBody};

/// Whether the scheduler runs an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum EventStatus {
    Enabled,
    Disabled,
    DisabledOnReplica,
}

/// The `ON SCHEDULE` clause.
#[derive(Debug, Clone, PartialEq)]
pub enum EventSchedule {
    At(Box<Expr>),
    Every { quantity: Box<Expr>, unit: IntervalUnit, starts: Option<Box<Expr>>, ends: Option<Box<Expr>> },
}

/// `CREATE EVENT`
#[derive(Debug, Clone, PartialEq)]
pub struct CreateEvent {
    pub definer: Option<AccountRef>,
    pub if_not_exists: bool,
    pub name: ObjectName,
    pub schedule: EventSchedule,
    /// `ON COMPLETION PRESERVE`
    pub preserve: bool,
    pub status: EventStatus,
    pub comment: String,
    pub body: ProgramBody,
}

/// `ALTER EVENT`. An omitted clause is `None`.
#[derive(Debug, Clone, PartialEq)]
pub struct AlterEvent {
    pub definer: Option<AccountRef>,
    pub name: ObjectName,
    pub schedule: Option<EventSchedule>,
    /// `ON COMPLETION [NOT] PRESERVE`
    pub preserve: Option<bool>,
    pub rename: Option<ObjectName>,
    pub status: Option<EventStatus>,
    pub comment: Option<String>,
    pub body: Option<ProgramBody>,
}
