//! The statements of the web console. Each runs in a new session of the account that has logged in, so it is
//! authorized, limited and shown in the process list like a client's. The statement summaries omit it.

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
    Transactions {
        database: &'a str,
        table: &'a str,
    },
    /// FLASHBACK TRANSACTION … DRY RUN
    Preview {
        id: u64,
    },
    /// The tables that the account can see, the largest first.
    Tables,
    /// The latest long lock waits and deadlocks.
    LockWaits,
    /// The index advice for all recorded statements.
    IndexAdvice,
    /// The errors of the statements with a digest. The first column of this and the following queries is the
    /// statement's database.
    StatementErrors(&'a [u8; 32]),
    StatementPlans(&'a [u8; 32]),
    SlowExecutions(&'a [u8; 32]),
    StatementAdvice(&'a [u8; 32]),
}

impl ConsoleQuery<'_> {
    /// Returns the SQL text.
    pub fn text(&self) -> String {
        let of_digest = |columns: &str, table: &str, digest: &[u8; 32]| {
            let digest = hex::encode(digest);
            format!("SELECT SCHEMA_NAME, {columns} FROM information_schema.{table} WHERE DIGEST = '{digest}'")
        };
        match self {
            ConsoleQuery::Transactions { database, table } => {
                format!("SHOW TRANSACTIONS FOR TABLE {}.{}", quote_name(database), quote_name(table))
            }
            ConsoleQuery::Preview { id } => format!("FLASHBACK TRANSACTION {id} DRY RUN"),
            ConsoleQuery::Tables => "SELECT TABLE_SCHEMA, TABLE_NAME, TABLE_ROWS, DATA_LENGTH, INDEX_LENGTH \
                FROM information_schema.TABLES WHERE TABLE_TYPE = 'BASE TABLE' \
                AND TABLE_SCHEMA NOT IN ('mysql', 'performance_schema', 'sys') \
                ORDER BY DATA_LENGTH + INDEX_LENGTH DESC, 1, 2 LIMIT 500"
                .to_owned(),
            ConsoleQuery::LockWaits => "SELECT UNIX_TIMESTAMP(START_TIME), WAIT_US, OUTCOME, OBJECT_SCHEMA, \
                OBJECT_NAME, KEY_VALUES, WAITING_PID, WAITING_QUERY, BLOCKING_PID, BLOCKING_QUERY \
                FROM information_schema.RUTILE_LOCK_WAIT_HISTORY ORDER BY START_TIME DESC LIMIT 50"
                .to_owned(),
            ConsoleQuery::IndexAdvice => "SELECT CREATE_INDEX, MAX(GAIN), SUM(ROWS_SAVED), COUNT(*) \
                FROM information_schema.RUTILE_INDEX_ADVICE GROUP BY 1 ORDER BY 3 DESC LIMIT 50"
                .to_owned(),
            ConsoleQuery::StatementErrors(digest) => {
                of_digest("ERROR_NUMBER, ERRORS, MESSAGE", "RUTILE_STATEMENT_ERRORS", digest)
            }
            ConsoleQuery::StatementPlans(digest) => of_digest(
                "IS_REGRESSION, UNIX_TIMESTAMP(FIRST_SEEN), UNIX_TIMESTAMP(LAST_SEEN), MEDIAN_US, PLAN, BINDING",
                "RUTILE_STATEMENT_PLANS",
                digest,
            ),
            ConsoleQuery::SlowExecutions(digest) => of_digest(
                "UNIX_TIMESTAMP(END_TIME), LATENCY_US, LOCK_WAIT_US, ROUND_TRIPS, ROWS_EXAMINED, ERROR_NUMBER, \
                 SQL_TEXT, PLAN",
                "RUTILE_SLOW_EXECUTIONS",
                digest,
            ),
            ConsoleQuery::StatementAdvice(digest) => {
                of_digest("CREATE_INDEX, ROWS_BEFORE, ROWS_AFTER", "RUTILE_INDEX_ADVICE", digest)
            }
        }
    }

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
        let text = self.text();
        if instance.connection_count() >= instance.clients_max() {
            return Err(Error::TooManyConnections);
        }
        let login = Login::internal(account.clone(), host.to_owned());
        let connection = instance.connect(host.to_owned())?;
        let _kill = connection.ended.clone().drop_guard();
        let mut session = Session::new(Arc::clone(instance), connection, login);
        session.is_console = true;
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
