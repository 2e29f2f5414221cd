//! The statements of the web console. Each runs in a new session of the account that has logged in, so it is
//! authorized, limited and listed like a client's.

use std::sync::Arc;

use bytes::Bytes;
use rutile_auth::AccountName;
use rutile_error::panic::catch_panic;
use rutile_error::{Error, Result};
use rutile_parser::ast::quote_name;
use rutile_types::array::datum_at;
use rutile_types::format::to_text;

use super::{Login, QueryResult, ResultSet, Session, StatementRequest};
use crate::instance::Instance;

/// A statement that the console may run.
pub enum ConsoleQuery<'a> {
    /// SHOW TRANSACTIONS
    Transactions { database: &'a str, table: &'a str },
    /// FLASHBACK TRANSACTION … DRY RUN
    Preview { id: u64 },
}

impl ConsoleQuery<'_> {
    /// Runs the statement for an account that has logged in from `host`. Returns the rows as text, in which
    /// NULL is empty. Dropping the future kills the statement.
    ///
    /// # Errors
    ///
    /// Fails as the statement does, or if the server has no connection to spare.
    pub async fn run(
        &self,
        instance: &Arc<Instance>,
        account: &AccountName,
        host: &str,
    ) -> Result<Vec<Vec<String>>> {
        let text = match self {
            ConsoleQuery::Transactions { database, table } => {
                format!("SHOW TRANSACTIONS FOR TABLE {}.{}", quote_name(database), quote_name(table))
            }
            ConsoleQuery::Preview { id } => format!("FLASHBACK TRANSACTION {id} DRY RUN"),
        };
        if instance.connection_count() >= instance.clients_max() {
            return Err(Error::TooManyConnections);
        }
        let login = Login::internal(account.clone(), host.to_owned());
        let connection = instance.connect(host.to_owned())?;
        let _kill = connection.ended.clone().drop_guard();
        let mut session = Session::new(Arc::clone(instance), connection, login);
        // The session must be closed even if the browser has left.
        let task = tokio::spawn(async move {
            let rows =
                catch_panic("a statement of the console", query(&mut session, Bytes::from(text))).await;
            session.close().await;
            rows
        });
        task.await.map_err(|error| Error::internal(error.to_string()))?
    }
}

async fn query(session: &mut Session, text: Bytes) -> Result<Vec<Vec<String>>> {
    let statement = Arc::new(session.parse_query(&text)?.statement);
    let request = StatementRequest { text, ..StatementRequest::default() };
    let QueryResult::Rows(ResultSet { schema, rows, context }) = session.execute(statement, request).await?
    else {
        return Err(Error::internal("a statement of the console has returned no rows"));
    };
    let (batches, _reservation) = rows.collect(&context.memory).await?;
    let mut texts: Vec<Vec<String>> = Vec::new();
    for batch in &batches {
        for index in 0..batch.num_rows() {
            let columns = batch.columns().iter().zip(&schema.columns);
            let row = columns.map(|(array, column)| to_text(&datum_at(array, &column.ty, index), &column.ty));
            texts.push(row.collect());
        }
    }
    session.finish_rows(context, texts.len() as u64, Ok(())).await?;
    Ok(texts)
}
