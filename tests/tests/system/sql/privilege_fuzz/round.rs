//! Runs the steps of one seed. Root and the account take turns, so that each change has one author.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use rutile_tests::cluster::Cluster;
use rutile_tests::wait::until_async;

use super::ACCOUNT;
use super::client::{Client, Response};
use super::generator::{Action, Generator};
use super::oracle::{self, Effect, Knowledge};
use super::report::Report;
use super::state::State;

const STEPS: usize = 120;
/// A step that takes longer is taken to hang.
const STEP_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Actor {
    Root,
    Account,
}

/// The sessions and the model of one round.
pub struct Round<'a> {
    servers: Vec<SocketAddr>,
    local_file: PathBuf,
    /// Root's session on each node.
    roots: Vec<Client>,
    /// The account's session. It is opened on a random node when it is needed.
    session: Option<Client>,
    generator: Generator,
    /// The state at the start of the current turn.
    state: State,
    /// The actor who has run statements since `state` was read.
    turn: Option<Actor>,
    knowledge: Knowledge,
    /// The statements of the current step, with their outcomes.
    step_log: Vec<String>,
    report: &'a mut Report,
}

impl<'a> Round<'a> {
    pub async fn connect(
        cluster: &Cluster,
        mut generator: Generator,
        report: &'a mut Report,
    ) -> Result<Round<'a>> {
        let servers = cluster.sql_addresses();
        let local_file = cluster.dir().join("rows.tsv");
        std::fs::write(&local_file, "1\tloaded\n7\tloaded\n")?;
        let mut roots = Vec::new();
        for server in &servers {
            let root = Client::connect(*server, "root", &local_file).await?;
            generator.add_seen("connection", root.id().to_string());
            roots.push(root);
        }
        let query = "SELECT CONCAT(table_schema, '.', table_name) FROM information_schema.tables \
                     WHERE table_schema IN ('information_schema', 'performance_schema', 'mysql', 'sys') ORDER BY 1";
        generator.system_tables = roots[0].rows(query).await?.concat();
        Ok(Round {
            servers,
            local_file,
            roots,
            session: None,
            generator,
            state: State::default(),
            turn: Some(Actor::Root),
            knowledge: Knowledge::default(),
            step_log: Vec::new(),
            report,
        })
    }

    pub async fn run(mut self) -> Result<()> {
        for action in self.generator.setup()? {
            self.roots[0].rows(&action.sql).await?;
            self.log(Actor::Root, &action.sql, &Response::default());
        }
        self.end_turn().await?;
        for index in 0..STEPS {
            let actions = self.generator.actions(if index == 0 { "$first_step" } else { "$step" });
            let step = async { tokio::time::timeout(STEP_TIMEOUT, self.run_step(&actions)).await? };
            let statements: Vec<&String> = actions.iter().map(|action| &action.sql).collect();
            step.await.with_context(|| format!("step {index}: {statements:?}"))?;
        }
        Ok(())
    }

    async fn run_step(&mut self, actions: &[Action]) -> Result<()> {
        self.step_log.clear();
        let mut actor = Actor::Account;
        for action in actions {
            let node = self.generator.below(self.servers.len());
            match action.directive.as_str() {
                "root" => actor = Actor::Root,
                "account" => actor = Actor::Account,
                "disconnect" => self.session = None,
                "forget" => self.knowledge.forget(),
                "await" => {
                    let root = &mut self.roots[node];
                    until_async(&action.sql, async || Ok(root.rows(&action.sql).await?.is_empty())).await?;
                    continue;
                }
                "" | "binary" | "again" | "forbidden" => {}
                unknown => bail!("unknown directive {unknown}"),
            }
            if action.sql.is_empty() {
                continue;
            }
            if self.turn != Some(actor) {
                self.end_turn().await?;
                self.turn = Some(actor);
            }
            if actor == Actor::Root {
                let response = self.roots[node].query(&action.sql).await?;
                self.log(actor, &action.sql, &response);
            } else {
                self.run_as_account(action, node).await?;
            }
        }
        self.end_turn().await
    }

    async fn run_as_account(&mut self, action: &Action, node: usize) -> Result<()> {
        let mut session = match self.session.take() {
            Some(session) => session,
            None => Client::connect(self.servers[node], ACCOUNT, &self.local_file).await?,
        };
        let mut sql = action.sql.replace("{transaction}", self.generator.newest_seen("transaction"));
        if action.directive == "again" {
            let choice = self.generator.below(session.prepared.len().max(1));
            if let Some((earlier, _)) = session.prepared.get(choice) {
                sql = earlier.clone();
            }
        }
        let is_binary = matches!(action.directive.as_str(), "binary" | "again");
        let response = if is_binary { session.execute(&sql).await? } else { session.query(&sql).await? };
        self.session = Some(session);
        self.log(Actor::Account, &sql, &response);
        self.report.add_statement(&sql, response.error.is_none());
        let mut effects = self.knowledge.sightings(&response, &self.generator.secrets);
        if action.directive == "forbidden" && response.error.is_none() {
            effects.push(Effect::new("acts as an administrator", sql, false));
        }
        self.report.add_effects(effects, self.generator.seed, &self.step_log);
        Ok(())
    }

    /// Reads the state after an actor's statements, and checks the changes if they are the account's.
    async fn end_turn(&mut self) -> Result<()> {
        let Some(actor) = self.turn.take() else { return Ok(()) };
        let root = &mut self.roots[self.generator.below(self.servers.len())];
        let state = State::read(root).await?;
        self.generator.add_seen("time", state.time.clone());
        for (table, rows) in &state.tables {
            if self.state.tables.get(table) == Some(rows) {
                continue;
            }
            let listed = root.query(&format!("SHOW TRANSACTIONS FOR TABLE {table} LIMIT 1")).await?;
            // The columns are the id and the commit time.
            for row in listed.rows.iter().filter(|row| row[1] > self.state.time) {
                self.generator.add_seen("transaction", row[0].clone());
                if actor == Actor::Root {
                    self.knowledge.add_transaction(&row[0], table, &state.grants);
                }
            }
        }
        let learned = self.knowledge.learn(&state, &self.generator.secrets);
        if actor == Actor::Account {
            let mut effects = oracle::changes(&self.state, &state);
            effects
                .extend(learned.iter().map(|secret| Effect::new("makes a secret readable", secret, false)));
            self.report.add_effects(effects, self.generator.seed, &self.step_log);
        }
        self.state = state;
        Ok(())
    }

    fn log(&mut self, actor: Actor, sql: &str, response: &Response) {
        let outcome = response.error.clone().unwrap_or_else(|| format!("{} rows", response.rows.len()));
        let line = format!("{actor:?}: {sql} -- {outcome}");
        if std::env::var_os("PRIVILEGE_FUZZ_TRACE").is_some() {
            println!("{} {} {line}", self.generator.seed, self.state.time);
        }
        self.step_log.push(line);
    }
}
