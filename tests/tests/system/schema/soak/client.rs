//! A client that reports a lost connection as a violation unless an injected fault explains it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use mysql_async::prelude::FromRow;
use rutile_tests::session::{FailoverClient, StatementFailure};

use super::Soak;

/// Longer than any fault lasts, so a statement that exceeds it is stuck.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(240);

const SLOW: Duration = Duration::from_secs(5);

pub struct SoakClient {
    pub soak: Arc<Soak>,
    session: FailoverClient,
    /// Time of the last response from any server.
    last_response_at: Instant,
}

impl SoakClient {
    pub fn new(soak: &Arc<Soak>, server: usize) -> SoakClient {
        let session = FailoverClient::new(&soak.servers, server).with_timeout(STATEMENT_TIMEOUT);
        SoakClient { soak: Arc::clone(soak), session, last_response_at: Instant::now() }
    }

    /// Switches to another server.
    pub fn switch_to(&mut self, server: usize) {
        self.session.switch_to(server);
    }

    pub fn server(&self) -> usize {
        self.session.server()
    }

    /// Runs a statement and returns its rows and affected row count. Losing a server that has no injected
    /// fault is a violation.
    pub async fn query<T: FromRow + Send + 'static>(
        &mut self,
        statement: &str,
    ) -> Result<(Vec<T>, u64), StatementFailure> {
        let server = self.session.server();
        let start = Instant::now();
        let result = self.session.run(statement, ()).await;
        let elapsed = start.elapsed();
        if elapsed > SLOW && !statement.starts_with("ALTER") {
            self.soak.count(&format!("responses after more than {} s", elapsed.as_secs() / 5 * 5));
        }
        let is_explained = match &result {
            Err(StatementFailure::Unknown(text)) if self.session.server() == server => {
                text.contains("result undetermined")
            }
            Err(StatementFailure::Unknown(_) | StatementFailure::NotConnected(_)) => {
                self.soak.fault_log.explains_failure(server, self.last_response_at)
            }
            Ok(_) | Err(StatementFailure::Rejected(..)) => {
                self.last_response_at = Instant::now();
                true
            }
        };
        if let Err(failure) = &result
            && !is_explained
        {
            self.soak.report_violation(format!("server {server}: {statement}: {failure}"));
        }
        result
    }

    /// Runs a statement without a result set and returns its affected row count.
    pub async fn run(&mut self, statement: &str) -> Result<u64, StatementFailure> {
        self.query::<mysql_async::Row>(statement).await.map(|(_, affected)| affected)
    }

    /// Retries a query until a server responds. A server error is a violation and yields no rows.
    pub async fn query_with_retry<T: FromRow + Send + 'static>(&mut self, statement: &str) -> Vec<T> {
        loop {
            match self.query(statement).await {
                Ok((rows, _)) => return rows,
                Err(StatementFailure::Rejected(code, text)) => {
                    self.soak.report_violation(format!("{statement}: {code}: {text}"));
                    return Vec::new();
                }
                Err(_) if self.soak.has_failed() => return Vec::new(),
                Err(_) => {}
            }
        }
    }
}
