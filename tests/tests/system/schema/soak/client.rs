//! A client that reports a lost connection as a violation unless an injected fault explains it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use mysql_async::prelude::FromRow;
use rutile_tests::session::{Failure, Session};

use super::Soak;

/// Longer than any fault lasts, so a statement that exceeds it is stuck.
const PATIENCE: Duration = Duration::from_secs(240);

const SLOW: Duration = Duration::from_secs(5);

pub struct Client {
    pub soak: Arc<Soak>,
    session: Session,
    /// Time of the last response from any server.
    well: Instant,
}

impl Client {
    pub fn new(soak: &Arc<Soak>, server: usize) -> Client {
        let session = Session::new(&soak.servers, server).with_patience(PATIENCE);
        Client { soak: Arc::clone(soak), session, well: Instant::now() }
    }

    /// Switches to another server.
    pub fn go_to(&mut self, server: usize) {
        self.session.go_to(server);
    }

    pub fn server(&self) -> usize {
        self.session.server()
    }

    /// Runs a statement and returns its rows and affected row count. Losing a server that has no injected
    /// fault is a violation.
    pub async fn ask<T: FromRow + Send + 'static>(
        &mut self,
        statement: &str,
    ) -> Result<(Vec<T>, u64), Failure> {
        let server = self.session.server();
        let begun = Instant::now();
        let answer = self.session.run(statement, ()).await;
        let took = begun.elapsed();
        if took > SLOW && !statement.starts_with("ALTER") {
            self.soak.count(&format!("responses after more than {} s", took.as_secs() / 5 * 5));
        }
        let excuse = match &answer {
            Err(Failure::Unknown(text)) if self.session.server() == server => {
                text.contains("result undetermined")
            }
            Err(Failure::Unknown(_) | Failure::NotConnected(_)) => {
                self.soak.troubles.excuse(server, self.well)
            }
            Ok(_) | Err(Failure::Refused(..)) => {
                self.well = Instant::now();
                true
            }
        };
        if let Err(failure) = &answer
            && !excuse
        {
            self.soak.wrong(format!("server {server}: {statement}: {failure}"));
        }
        answer
    }

    /// Runs a statement without a result set and returns its affected row count.
    pub async fn run(&mut self, statement: &str) -> Result<u64, Failure> {
        self.ask::<mysql_async::Row>(statement).await.map(|(_, affected)| affected)
    }

    /// Retries a query until a server responds. A server error is a violation and yields no rows.
    pub async fn insist<T: FromRow + Send + 'static>(&mut self, statement: &str) -> Vec<T> {
        loop {
            match self.ask(statement).await {
                Ok((rows, _)) => return rows,
                Err(Failure::Refused(code, text)) => {
                    self.soak.wrong(format!("{statement}: {code}: {text}"));
                    return Vec::new();
                }
                Err(_) if self.soak.is_wrong() => return Vec::new(),
                Err(_) => {}
            }
        }
    }
}
