//! The last steps of a client's login: `max_connections`, `offline_mode`, the initial database and
//! `init_connect`.

use std::sync::Arc;

use bytes::Bytes;
use rutile_base::redact::UserData;
use rutile_error::{Error, Result};
use rutile_parser::Parsed;
use rutile_parser::text::secrets::redact_message;

use super::{QueryResult, ResultSet, ResultSink, Session, StatementRequest};

impl Session {
    /// Admits an authenticated client, and selects the database that it has named, if any.
    ///
    /// # Errors
    ///
    /// Fails if the server is full or in offline mode, or if the database does not exist or the account has
    /// no access to it.
    pub fn admit(&mut self, database: Option<String>) -> Result<()> {
        self.instance.admit_client(&self.connection)?;
        if self.instance.modes().offline && self.connection.is_ordinary_client() {
            return Err(Error::ServerOfflineMode);
        }
        match database {
            Some(name) => self.use_database(&name),
            None => Ok(()),
        }
    }

    /// Runs `init_connect` on a new connection, unless the client is an administrator or must change its
    /// password.
    ///
    /// # Errors
    ///
    /// Fails with error 1184 if a statement fails. The cause is logged.
    pub async fn run_init_connect(&mut self) -> Result<()> {
        let text = self.instance.globals().get("init_connect").map(|text| Bytes::from(text.show()));
        let Some(text) =
            text.filter(|_| self.connection.is_ordinary_client() && !self.has_expired_password())
        else {
            return Ok(());
        };
        self.set_result_sink(ResultSink::Discarded);
        let result = Box::pin(self.run_discarding_results(text)).await;
        self.set_result_sink(ResultSink::Refused);
        result.map_err(|error| {
            let user = self.frame.state.user.clone();
            tracing::warn!(connection = self.connection.id, user, code = error.code(), error = %UserData(redact_message(&error.to_string())), "init_connect failed");
            Error::InitConnectFailed {
                id: self.connection.id,
                db: self.database().unwrap_or("unconnected").into(),
                user,
                host: self.frame.state.host.clone(),
            }
        })
    }

    async fn run_discarding_results(&mut self, mut rest: Bytes) -> Result<()> {
        while !rest.trim_ascii().is_empty() {
            let Parsed { statement, params, set_vars, end, .. } = self.parse_query(&rest)?;
            if params > 0 {
                return Err(Error::WrongArguments { to: "init_connect".to_owned() });
            }
            let request = StatementRequest {
                text: rest.split_to(end),
                parse_options: Some(self.settings().parse),
                set_vars,
                ..StatementRequest::default()
            };
            if let QueryResult::Rows(ResultSet { rows, context, .. }) =
                self.execute(Arc::new(statement), request).await?
            {
                let read = context.cancel.run_until_cancelled(rows.collect(&context.memory)).await;
                let read = read.map_or(Err(Error::QueryInterrupted), |read| read.map(drop));
                self.finish_rows(context, 0, read).await?;
            }
        }
        Ok(())
    }
}
