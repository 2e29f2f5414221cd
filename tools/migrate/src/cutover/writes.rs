//! Finds the writes that a fenced server has taken, in its binary log.

use std::collections::BTreeSet;
use std::io;

use mysql_async::binlog::events::{Event, QueryEvent, TableMapEvent};
use rutile_replication::binlog::cursor::{Cursor, CursorError, Heartbeats};
use rutile_replication::binlog::kind;
use rutile_replication::binlog::statement::LoggedStatement;
use rutile_replication::scope::Scope;
use rutile_replication::source::{Flavor, Source};
use rutile_schema::model::replica::BinlogPosition;
use rutile_transfer::error::{Error, Result};

const NAMES_MAX: usize = 20;

/// Describes the changes to the databases of `scope` after the file position `since`, except for those that
/// were replicated from the server id `leader`, and except for REVOKE if it `expects_revokes`. The positions of
/// `server` must be file positions.
pub async fn find(
    server: &Source,
    scope: &Scope,
    since: &BinlogPosition,
    leader: Option<u32>,
    expects_revokes: bool,
) -> Result<Option<String>> {
    let mut conn = server.connect().await?;
    let end = server.position(&mut conn).await?;
    if !matches!(since, BinlogPosition::File(..)) || end == *since {
        return Ok(None);
    }
    let mut cursor = Cursor::open(server, since, Heartbeats::Count).await?;
    let mut names = BTreeSet::new();
    let mut first = None;
    while names.len() < NAMES_MAX
        && let Some(event) = cursor.next_until(&end).await.map_err(interrupted)?
    {
        if Some(event.header().server_id()) == leader {
            continue;
        }
        if let Some(name) = written(&event, server, scope, expects_revokes).map_err(unreadable)? {
            names.insert(name);
            first.get_or_insert_with(|| cursor.event_end());
        }
    }
    let names = Vec::from_iter(names).join(", ");
    Ok(first.map(|first| format!("{names}; the first is near {first} in its binary log")))
}

fn interrupted(error: CursorError) -> Error {
    match error {
        CursorError::Closed | CursorError::Silent => {
            Error::Connection("the binary log has ended early".to_owned())
        }
        CursorError::Failed(error) => error,
        CursorError::Malformed(error) => unreadable(error),
    }
}

fn unreadable(error: io::Error) -> Error {
    Error::Import(format!("the binary log cannot be read: {error}"))
}

/// Names what an event changes, unless the change is certainly outside of `scope`. A statement is not quoted,
/// because it may hold a password.
fn written(
    event: &Event,
    server: &Source,
    scope: &Scope,
    expects_revokes: bool,
) -> io::Result<Option<String>> {
    match event.header().event_type_raw() {
        kind::TABLE_MAP => {
            let map: TableMapEvent<'_> = event.read_event()?;
            let database = map.database_name();
            Ok(scope.follows(&database).then(|| format!("{database}.{}", map.table_name())))
        }
        kind::QUERY => {
            let query: QueryEvent<'_> = event.read_event()?;
            let is_mariadb = server.flavor == Flavor::Mariadb;
            let statement = LoggedStatement::new(&query, 0, is_mariadb, server.parser_version());
            let is_expected = expects_revokes && statement.verb() == "REVOKE";
            Ok((!is_expected && statement.may_write(scope))
                .then(|| format!("a statement ({} …)", statement.verb())))
        }
        _ => Ok(None),
    }
}
