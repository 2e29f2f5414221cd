//! Copies stored programs with the settings under which they were created.
//!
//! Routines and triggers are copied once, and their later DDL is replayed. The DDL of events is not replayed,
//! because it could enable them. They are copied again instead.

use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row};
use rutile_expr::SqlMode;
use rutile_parser::ast::ProgramKind;
use rutile_parser::lexer::{Lexer, Tok};

use super::Migration;
use crate::error::{Error, Result};
use crate::remote::{RemoteServer, literal, quoted};

const ER_EVENT_DOES_NOT_EXIST: u16 = 1539;

/// The definition of a stored program.
#[derive(PartialEq)]
pub struct ProgramDefinition {
    kind: ProgramKind,
    database: String,
    name: String,
    /// The SET statement that restores the settings of the creating session.
    settings: String,
    /// The CREATE statement, in the character set of the creating session.
    create: Vec<u8>,
}

impl ProgramDefinition {
    /// Converts the result of SHOW CREATE.
    fn new(kind: ProgramKind, database: String, name: String, row: &Row) -> Result<ProgramDefinition> {
        let text = |index: usize| row.get::<Option<String>, _>(index).flatten().unwrap_or_default();
        // The time zone of an event precedes its statement.
        let (at, time_zone) = if kind == ProgramKind::Event { (3, text(2)) } else { (2, "SYSTEM".into()) };
        let create = row.get::<Option<Vec<u8>>, _>(at).flatten().ok_or_else(|| {
            Error::Import(format!("no privilege to read the definition of {} {database}.{name}", kind.name()))
        })?;
        // MariaDB and MySQL 5.7 have modes that no longer exist.
        let sql_mode = text(1);
        let modes: Vec<_> = sql_mode.split(',').filter(|mode| SqlMode::parse(mode).is_ok()).collect();
        let settings = format!(
            "SET sql_mode = {}, time_zone = {}, character_set_client = {}, collation_connection = {}",
            literal(&modes.join(",")),
            literal(&time_zone),
            literal(&text(at + 1)),
            literal(&text(at + 2))
        );
        Ok(ProgramDefinition { kind, database, name, settings, create })
    }

    /// Changes an event's ENABLE to DISABLE ON REPLICA.
    fn disable_on_replica(&mut self) {
        let mut lexer = Lexer::new(&self.create, false, true);
        let mut tokens = std::iter::repeat_with(|| lexer.next_token())
            .take_while(|token| !matches!(token.kind, Tok::Eof | Tok::Error))
            .map(|token| token.start..token.end);
        let preserve = tokens.find(|token| self.create[token.clone()] == *b"PRESERVE");
        let status = preserve.and_then(|_| tokens.next());
        if let Some(status) = status.filter(|status| self.create[status.clone()] == *b"ENABLE") {
            let parts: [&[u8]; 3] =
                [&self.create[..status.start], b"DISABLE ON REPLICA", &self.create[status.end..]];
            self.create = parts.concat();
        }
    }

    /// Drops the program if it exists, and leaves its database selected.
    async fn remove(&self, target: &mut Conn) -> mysql_async::Result<()> {
        let (database, kind, name) = (quoted(&self.database), self.kind.name(), quoted(&self.name));
        target.query_drop("SET NAMES utf8mb4").await?;
        target.query_drop(format!("USE {database}")).await?;
        target.query_drop(format!("DROP {kind} IF EXISTS {name}")).await
    }

    async fn replace(&self, target: &mut Conn) -> mysql_async::Result<()> {
        self.remove(target).await?;
        target.query_drop(self.settings.as_str()).await?;
        target.query_drop(&self.create[..]).await
    }
}

/// Reads the programs of one kind in `databases`. Triggers are returned in the order in which they fire.
///
/// # Errors
///
/// Fails if the server is unreachable or does not reveal a definition.
pub async fn read_programs(
    server: &RemoteServer,
    kind: ProgramKind,
    databases: &[String],
) -> Result<Vec<ProgramDefinition>> {
    let list = match kind {
        ProgramKind::Trigger => {
            "SELECT trigger_schema, trigger_name FROM information_schema.triggers ORDER BY action_order"
                .into()
        }
        ProgramKind::Event => "SELECT event_schema, event_name FROM information_schema.events".into(),
        ProgramKind::Function | ProgramKind::Procedure => format!(
            "SELECT routine_schema, routine_name FROM information_schema.routines WHERE routine_type = '{}'",
            kind.name()
        ),
    };
    let (mut conn, mut programs) = (server.connect("").await?, Vec::new());
    let names: Vec<(String, String)> = conn.query(list).await?;
    conn.query_drop("SET character_set_results = 'binary'").await?;
    for (database, name) in names.into_iter().filter(|(database, _)| databases.contains(database)) {
        let show = format!("SHOW CREATE {} {}.{}", kind.name(), quoted(&database), quoted(&name));
        let row: Option<Row> = match conn.query_first(show).await {
            // An event is dropped when it expires.
            Err(mysql_async::Error::Server(error)) if error.code == ER_EVENT_DOES_NOT_EXIST => None,
            result => result?,
        };
        if let Some(row) = row {
            programs.push(ProgramDefinition::new(kind, database, name, &row)?);
        }
    }
    conn.disconnect().await?;
    Ok(programs)
}

impl Migration {
    /// Creates programs on the target, replacing those with the same names.
    ///
    /// # Errors
    ///
    /// Fails if the target is unreachable or rejects a definition.
    pub async fn create_programs(&self, programs: &[ProgramDefinition]) -> Result<()> {
        let mut target = self.connect().await?;
        for program in programs {
            let ProgramDefinition { kind, database, name, .. } = program;
            program.replace(&mut target).await.map_err(|error| match Error::from(error) {
                Error::Import(reason) => {
                    Error::Import(format!("{} {database}.{name}: {reason}", kind.name()))
                }
                other => other,
            })?;
        }
        Ok(target.disconnect().await?)
    }

    /// Gives the target the source's current events. Before the cutover, none of them is enabled.
    ///
    /// # Errors
    ///
    /// Fails if a statement fails on either side.
    pub async fn sync_events(&self, is_cutover: bool) -> Result<()> {
        let (mut source, mut target) = (self.source.server.connect("").await?, self.connect().await?);
        // The source may have databases whose creation has not been replayed yet.
        let on_target: Vec<String> = target.query("SHOW DATABASES").await?;
        let mut databases: Vec<String> = source.query("SHOW DATABASES").await?;
        databases.retain(|name| self.source.follows(name) && on_target.contains(name));
        let mut wanted = read_programs(&self.source.server, ProgramKind::Event, &databases).await?;
        if !is_cutover {
            wanted.iter_mut().for_each(ProgramDefinition::disable_on_replica);
        }
        let existing = read_programs(&self.target, ProgramKind::Event, &databases).await?;
        for event in existing.iter().filter(|event| !wanted.contains(event)) {
            event.remove(&mut target).await?;
        }
        wanted.retain(|event| !existing.contains(event));
        source.disconnect().await?;
        target.disconnect().await?;
        self.create_programs(&wanted).await
    }
}

/// Returns the kind of program that a statement creates, alters or drops. The statement need not be valid.
pub fn changed_program_kind(text: &[u8]) -> Option<ProgramKind> {
    const PREFIXES: [&str; 6] = ["CREATE", "ALTER", "DROP", "OR", "REPLACE", "DEFINER"];
    let (mut lexer, mut previous) = (Lexer::new(text, false, true), Tok::Eof);
    loop {
        let token = lexer.next_token();
        let is = |word: &str| word.as_bytes().eq_ignore_ascii_case(&text[token.start..token.end]);
        match token.kind {
            Tok::Eof | Tok::Error => return None,
            // A word after `=` is the name of the definer.
            Tok::Word if previous != Tok::Eq && !PREFIXES.into_iter().any(is) => {
                return [
                    ProgramKind::Function,
                    ProgramKind::Procedure,
                    ProgramKind::Trigger,
                    ProgramKind::Event,
                ]
                .into_iter()
                .find(|kind| is(kind.name()));
            }
            kind => previous = kind,
        }
    }
}
