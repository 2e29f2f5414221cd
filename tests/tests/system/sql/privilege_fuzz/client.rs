//! A connection that records everything that the server sends to it.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::Result;
use mysql_async::prelude::{Protocol, Queryable};
use mysql_async::{Column, Conn, OptsBuilder, QueryResult, Row, Statement, Value, WhiteListFsHandler};

/// All results of one statement.
#[derive(Debug, Default)]
pub struct Response {
    pub columns: Vec<String>,
    pub rows: Vec<Vec<String>>,
    /// Warnings, the text of the OK packet, and the original names of columns and tables.
    pub notes: Vec<String>,
    pub error: Option<String>,
}

impl Response {
    /// Returns all parts of the response as one text.
    pub fn text(&self) -> String {
        format!("{self:?}")
    }

    fn add_columns(&mut self, columns: &[Column]) {
        for column in columns {
            self.columns.push(column.name_str().into_owned());
            self.notes.push(format!("{}.{}", column.org_table_str(), column.org_name_str()));
        }
    }

    async fn add_results<P: Protocol>(
        &mut self,
        mut results: QueryResult<'_, 'static, P>,
    ) -> mysql_async::Result<()> {
        loop {
            self.add_columns(results.columns_ref());
            while let Some(row) = results.next().await? {
                self.rows.push(cells(row));
            }
            self.notes.push(results.info().into_owned());
            if results.is_empty() {
                return results.drop_result().await;
            }
        }
    }
}

fn cells(row: Row) -> Vec<String> {
    let to_text = |value| match value {
        Value::Bytes(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
        other => other.as_sql(true),
    };
    row.unwrap().into_iter().map(to_text).collect()
}

/// A session. Its methods fail if the connection does; an error from the server is a part of the
/// [`Response`].
pub struct Client {
    conn: Conn,
    /// The statements that were prepared through the binary protocol, with their texts.
    pub prepared: Vec<(String, Statement)>,
}

impl Client {
    /// Logs in. `LOAD DATA LOCAL` may read only `local_file`.
    pub async fn connect(address: SocketAddr, user: &str, local_file: &Path) -> Result<Client> {
        let options = OptsBuilder::default()
            .ip_or_hostname(address.ip().to_string())
            .tcp_port(address.port())
            .user(Some(user))
            .prefer_socket(Some(false))
            .stmt_cache_size(0)
            .local_infile_handler(Some(WhiteListFsHandler::new([local_file.to_owned()])));
        Ok(Client { conn: Conn::new(options).await?, prepared: Vec::new() })
    }

    pub fn id(&self) -> u32 {
        self.conn.id()
    }

    /// Runs a statement through the text protocol.
    pub async fn query(&mut self, sql: &str) -> Result<Response> {
        let mut response = Response::default();
        let outcome = async { response.add_results(self.conn.query_iter(sql).await?).await }.await;
        self.finish(response, outcome).await
    }

    /// Runs a statement that must succeed, and returns its rows.
    pub async fn rows(&mut self, sql: &str) -> Result<Vec<Vec<String>>> {
        let response = self.query(sql).await?;
        match response.error {
            Some(error) => anyhow::bail!("{sql}: {error}"),
            None => Ok(response.rows),
        }
    }

    /// Runs a statement through the binary protocol. It is prepared only once in a session.
    pub async fn execute(&mut self, sql: &str) -> Result<Response> {
        let mut response = Response::default();
        let execution = async {
            let statement = match self.prepared.iter().find(|(text, _)| text == sql) {
                Some((_, statement)) => statement.clone(),
                None => {
                    let statement = self.conn.prep(sql).await?;
                    self.prepared.push((sql.to_owned(), statement.clone()));
                    statement
                }
            };
            response.add_columns(&statement.columns());
            response.add_results(self.conn.exec_iter(statement, ()).await?).await
        };
        let outcome = execution.await;
        self.finish(response, outcome).await
    }

    /// Adds the error and the warnings to a response.
    async fn finish(&mut self, mut response: Response, outcome: mysql_async::Result<()>) -> Result<Response> {
        match outcome {
            Ok(()) => {}
            Err(mysql_async::Error::Server(error)) => response.error = Some(error.to_string()),
            Err(error) => return Err(error.into()),
        }
        if response.error.is_some() || self.conn.get_warnings() > 0 {
            match self.conn.query::<Row, _>("SHOW WARNINGS").await {
                Ok(warnings) => response.notes.extend(warnings.into_iter().flat_map(cells)),
                Err(mysql_async::Error::Server(error)) => response.notes.push(error.message),
                Err(error) => return Err(error.into()),
            }
        }
        Ok(response)
    }
}
