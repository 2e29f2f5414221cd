//! Finds the writes that a fenced server has taken, in its binary log.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use futures::TryStreamExt;
use mysql_async::binlog::EventType;
use mysql_async::binlog::events::{Event, QueryEvent, RotateEvent, TableMapEvent};
use rutile_replication::scope::Scope;
use rutile_replication::source::Source;
use rutile_schema::model::replica::BinlogPosition;
use rutile_transfer::error::{Error, Result};

const EVENT_TIMEOUT: Duration = Duration::from_secs(10);
const NAMES_MAX: usize = 20;

/// Describes the changes to the databases of `scope` after the file position `since`, except for those that were
/// replicated from the server id `leader`. The positions of `server` must be file positions.
pub async fn find(
    server: &Source,
    scope: &Scope,
    since: &BinlogPosition,
    leader: Option<u32>,
) -> Result<Option<String>> {
    let mut conn = server.connect().await?;
    let end = server.position(&mut conn).await?;
    let BinlogPosition::File(mut file, _) = since.clone() else { return Ok(None) };
    if end == *since {
        return Ok(None);
    }
    let databases = scope.source_databases(&mut conn).await?;
    let unreadable = |error: io::Error| Error::Import(format!("the binary log cannot be read: {error}"));
    let mut stream = server.binlog(since).await?;
    let mut names = BTreeSet::new();
    let mut first = None;
    let mut has_format = false;
    while names.len() < NAMES_MAX {
        let received = tokio::time::timeout(EVENT_TIMEOUT, stream.try_next()).await;
        let Some(event) = received.unwrap_or(Ok(None))? else {
            return Err(Error::Connection("the binary log has ended early".to_owned()));
        };
        let header = event.header();
        let mut position = BinlogPosition::File(file.clone(), header.log_pos().into());
        match header.event_type() {
            Ok(EventType::FORMAT_DESCRIPTION_EVENT) => has_format = true,
            // Before the format description, the name would include the checksum.
            Ok(EventType::ROTATE_EVENT) if has_format => {
                let rotate: RotateEvent<'_> = event.read_event().map_err(unreadable)?;
                file = rotate.name().into_owned();
                position = BinlogPosition::File(file.clone(), rotate.position());
            }
            _ if Some(header.server_id()) == leader => {}
            _ => {
                if let Some(name) = written(&event, scope, &databases).map_err(unreadable)? {
                    names.insert(name);
                    first.get_or_insert_with(|| position.clone());
                }
            }
        }
        // The events inside a compressed transaction follow it.
        if position.contains(&end) && !matches!(header.event_type(), Ok(EventType::TRANSACTION_PAYLOAD_EVENT))
        {
            break;
        }
    }
    let names = Vec::from_iter(names).join(", ");
    Ok(first.map(|first| format!("{names}; the first is near {first} in its binary log")))
}

/// Names what an event changes, if that may be followed. A statement is not quoted, because it may hold a password.
fn written(event: &Event, scope: &Scope, databases: &[String]) -> io::Result<Option<String>> {
    match event.header().event_type() {
        Ok(EventType::TABLE_MAP_EVENT) => {
            let map: TableMapEvent<'_> = event.read_event()?;
            let database = map.database_name();
            Ok(scope.follows(&database).then(|| format!("{database}.{}", map.table_name())))
        }
        Ok(EventType::QUERY_EVENT) => {
            let query: QueryEvent<'_> = event.read_event()?;
            let text = query.query();
            let database = query.schema();
            let verb =
                text.split(|c: char| !c.is_ascii_alphabetic()).next().unwrap_or_default().to_uppercase();
            let is_harmless = ["BEGIN", "COMMIT", "ROLLBACK", "SAVEPOINT", "FLUSH", "ANALYZE"]
                .contains(&verb.as_str())
                || text.contains("mysql.rds_");
            let is_followed = !scope.is_filtered()
                || scope.follows(&database)
                || databases.iter().any(|name| text.contains(name.as_str()));
            Ok((is_followed && !is_harmless).then(|| format!("a statement ({verb} …)")))
        }
        _ => Ok(None),
    }
}
