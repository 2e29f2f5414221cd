//! Metadata of stored programs: procedures, functions, triggers and events.
//!
//! Triggers are part of their table's definition. The other programs are catalog records of their own.

use rutile_error::Result;
use rutile_parser::NameCase;
use rutile_parser::ParseOptions;
use rutile_parser::ast::{BodyKind, Program};
use rutile_parser::ast::{DataAccess, ParameterMode, ProgramKind, TriggerEvent, TriggerTiming};
use rutile_types::{Collation, FieldType, SqlMode};
use serde::{Deserialize, Serialize};

use super::{DatabaseId, TableInfo};

/// The identity of a procedure, function or event.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ProgramKey {
    pub database: DatabaseId,
    pub kind: ProgramKind,
    /// The name in lower case.
    pub name: String,
}

impl ProgramKey {
    /// Creates the key of the program with this name, in any case.
    pub fn new(database: DatabaseId, kind: ProgramKind, name: &str) -> ProgramKey {
        ProgramKey { database, kind, name: name.to_lowercase() }
    }
}

/// The definition of a stored program.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct StoredProgram {
    pub name: String,
    /// User and host of the definer.
    pub definer: (String, String),
    /// The text of the body, in UTF-8.
    pub body: String,
    pub comment: String,
    /// The bits of the creating session's `sql_mode`, which applies whenever the body is parsed or run.
    pub sql_mode: u64,
    /// `character_set_client` of the creating session.
    pub client_charset: String,
    /// `collation_connection` of the creating session, which applies to the body's literals.
    pub connection_collation: Collation,
    /// The database's collation at creation, which is the default for the body's variables.
    pub database_collation: Collation,
    /// `default_collation_for_utf8mb4` of the creating session, which applies to the body's variables.
    #[serde(default = "default_utf8mb4_collation")]
    pub utf8mb4_collation: Collation,
    /// Milliseconds since the Unix epoch.
    pub created_ms: i64,
    /// Milliseconds since the Unix epoch.
    pub altered_ms: i64,
    pub detail: ProgramDetail,
}

fn default_utf8mb4_collation() -> Collation {
    Collation::DEFAULT
}

/// The part of a program's definition that depends on its kind.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum ProgramDetail {
    Routine(RoutineInfo),
    Trigger(TriggerInfo),
    Event(super::event::EventInfo),
}

/// The signature and characteristics of a procedure or function.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RoutineInfo {
    pub parameters: Vec<ParameterInfo>,
    /// The parameter list as written, without its parentheses.
    pub parameter_text: String,
    /// The result type of a function; `None` for a procedure.
    pub returns: Option<FieldType>,
    pub deterministic: bool,
    pub data_access: DataAccess,
    /// `SQL SECURITY INVOKER`
    pub by_invoker: bool,
}

/// A parameter of a routine.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ParameterInfo {
    pub name: String,
    pub mode: ParameterMode,
    pub ty: FieldType,
}

/// The occasion on which a trigger fires.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TriggerInfo {
    pub timing: TriggerTiming,
    pub event: TriggerEvent,
}

impl StoredProgram {
    /// Returns the kind of the program.
    pub fn kind(&self) -> ProgramKind {
        match &self.detail {
            ProgramDetail::Routine(routine) if routine.returns.is_some() => ProgramKind::Function,
            ProgramDetail::Routine(_) => ProgramKind::Procedure,
            ProgramDetail::Trigger(_) => ProgramKind::Trigger,
            ProgramDetail::Event(_) => ProgramKind::Event,
        }
    }

    /// Returns the signature, if this is a procedure or function.
    pub fn routine(&self) -> Option<&RoutineInfo> {
        if let ProgramDetail::Routine(routine) = &self.detail { Some(routine) } else { None }
    }

    /// Returns the occasion, if this is a trigger.
    pub fn trigger(&self) -> Option<TriggerInfo> {
        if let ProgramDetail::Trigger(trigger) = self.detail { Some(trigger) } else { None }
    }

    /// Returns the parameters. Triggers and events have none.
    pub fn parameters(&self) -> &[ParameterInfo] {
        self.routine().map_or(&[], |routine| &routine.parameters)
    }

    /// Returns the kind of the body.
    pub fn body_kind(&self) -> BodyKind {
        match (self.trigger(), self.kind()) {
            (Some(TriggerInfo { timing, event }), _) => BodyKind::Trigger(timing, event),
            (_, ProgramKind::Function) => BodyKind::Function,
            (_, ProgramKind::Event) => BodyKind::Event,
            _ => BodyKind::Procedure,
        }
    }

    /// Parses the body, with all names as written.
    ///
    /// # Errors
    ///
    /// Fails only if this release no longer accepts the body, or it is nested too deeply.
    pub fn parse(&self) -> Result<Program> {
        self.parse_with(NameCase::default())
    }

    /// Parses the body for execution in a cluster with this `lower_case_table_names`.
    ///
    /// # Errors
    ///
    /// Fails as [`StoredProgram::parse`] does.
    pub fn parse_with(&self, name_case: NameCase) -> Result<Program> {
        let names: Vec<&str> = self.parameters().iter().map(|parameter| parameter.name.as_str()).collect();
        let options = self.parse_options().with_name_case(name_case);
        rutile_parser::parse_program(&self.body, self.body_kind(), &names, options)
    }

    /// Returns the options with which the body and the parameters are parsed.
    pub fn parse_options(&self) -> ParseOptions {
        ParseOptions::from_sql_mode(SqlMode(self.sql_mode))
    }
}

impl TableInfo {
    /// Returns the triggers for one occasion, in the order in which they fire.
    pub fn triggers_for(
        &self,
        timing: TriggerTiming,
        event: TriggerEvent,
    ) -> impl Iterator<Item = &std::sync::Arc<StoredProgram>> {
        self.triggers.iter().filter(move |trigger| trigger.trigger() == Some(TriggerInfo { timing, event }))
    }
}
