//! State shared by all parts of an attempt: the two sides, and the progress.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

use mysql_async::prelude::Queryable;
use mysql_async::{Conn, OptsBuilder};
use parking_lot::Mutex;
use rutile_schema::model::replica::{BinlogPosition, Checkpoint, ReplicaJob, ReplicaReport, StatementId};
use rutile_transfer::error::{Error, Result};
use rutile_transfer::load::{TRIGGERS_OFF, TableName};
use rutile_transfer::remote::RemoteServer;

use super::progress::{CopiedTables, JobState};
use super::recopy;
use crate::binlog::statement::Changed;
use crate::host::{AttemptInputs, ReplicaHost};
use crate::schema::Schema;
use crate::scope::Scope;
use crate::source::{Continuation, PACKET_BYTES_MAX, SESSION_SETUP, Source};
use crate::zone::SourceZone;

/// The progress of an attempt. `position` is always the stored one.
pub struct Progress {
    pub position: Option<BinlogPosition>,
    pub is_copied: bool,
    pub state: JobState,
    /// The last schema change that has taken effect.
    pub statement: Option<StatementId>,
    /// The source's time of the transaction that is being applied.
    pub time_s: Option<u32>,
    /// A position of the source whose account statements are all reflected in the copy's accounts.
    pub accounts_position: Option<BinlogPosition>,
}

/// The tables to which row events are applied.
pub struct Targets {
    pub schema: Schema,
    /// `None` while all tables are complete. Otherwise the events of other tables than these are ignored.
    pub copied: Option<CopiedTables>,
    /// The tables that are empty until they are copied again, by [`Scope::key`].
    pub emptied: BTreeSet<TableName>,
}

impl Targets {
    /// Returns the schema whose scope lacks the emptied tables, because their changes do not matter.
    pub fn without_emptied(&self) -> Cow<'_, Schema> {
        let mut schema = Cow::Borrowed(&self.schema);
        if !self.emptied.is_empty() {
            schema.to_mut().scope = self.schema.scope.without(&self.emptied);
        }
        schema
    }
}

/// One attempt to run the job, with one source server.
pub struct Job {
    pub definition: ReplicaJob,
    pub host: Arc<dyn ReplicaHost>,
    pub report: Arc<Mutex<ReplicaReport>>,
    pub progress: Mutex<Progress>,
    pub source: Source,
    pub source_zone: SourceZone,
    pub scope: Scope,
    /// The `server_uuid` of the copy.
    pub own_uuid: String,
    copy: RemoteServer,
    definition_setup: String,
}

impl Job {
    /// Finds the source, and checks that it can continue the job.
    pub async fn open(attempt: AttemptInputs, host: Arc<dyn ReplicaHost>) -> Result<Job> {
        let AttemptInputs { job: definition, checkpoint, applied_statement, address, user, report } = attempt;
        let options = OptsBuilder::default()
            .ip_or_hostname(address.ip().to_string())
            .tcp_port(address.port())
            .user(Some(user))
            .max_allowed_packet(Some(PACKET_BYTES_MAX));
        let copy = RemoteServer(options.into());
        let mut conn = copy.connect("").await?;
        let own: Option<(String, u64)> =
            conn.query_first("SELECT @@server_uuid, @@lower_case_table_names").await?;
        let (own_uuid, copy_case) = own.unwrap_or_default();
        let mut state: JobState = match checkpoint.state.as_str() {
            "" => JobState::default(),
            text => serde_json::from_str(text)
                .map_err(|error| Error::Import(format!("the job's checkpoint cannot be read: {error}")))?,
        };
        let former = (state.origin < definition.id).then(|| std::mem::take(&mut state));
        if state.origin != definition.origin {
            state = JobState {
                origin: definition.origin,
                accounts: state.accounts,
                recopy: state.recopy,
                ..JobState::default()
            };
        }
        state.tables.forget_loose();
        let continuation = Continuation {
            // A copy that has nothing yet takes a new position.
            position: checkpoint
                .position
                .clone()
                .filter(|_| checkpoint.is_copied || !state.tables.is_empty()),
            server: state.server.clone(),
            own_uuid: own_uuid.clone(),
        };
        let source = Source::find(&definition.settings, &definition.password.0, &continuation).await?;
        let scope = Scope::new(&definition.settings, source.name_case(), copy_case)?;
        let mut conn = source.connect().await?;
        let definition_setup = source.definition_setup(&mut conn).await?;
        let source_zone = SourceZone::read(&source).await?;
        state.server = source.identity().to_owned();
        state.databases = Some(definition.settings.databases.clone());
        if let Some(former) = former {
            state.inherit_accounts(former);
        }
        let progress = Mutex::new(Progress {
            position: checkpoint.position,
            is_copied: checkpoint.is_copied,
            state,
            statement: applied_statement,
            time_s: None,
            accounts_position: None,
        });
        Ok(Job {
            definition,
            host,
            report,
            progress,
            source,
            source_zone,
            scope,
            own_uuid,
            copy,
            definition_setup,
        })
    }

    /// Opens a session on the copy. It fires no triggers, because their effects are among the source's rows.
    pub async fn connect(&self) -> Result<Conn> {
        let mut conn = self.copy.connect("").await?;
        conn.query_drop(format!("{SESSION_SETUP}; {TRIGGERS_OFF}; {}", self.definition_setup)).await?;
        Ok(conn)
    }

    pub fn position(&self) -> Option<BinlogPosition> {
        self.progress.lock().position.clone()
    }

    pub fn has_applied(&self, position: &BinlogPosition) -> bool {
        self.progress.lock().position.as_ref().is_some_and(|applied| applied.contains(position))
    }

    /// Returns whether the initial copy is complete.
    pub fn is_copied(&self) -> bool {
        self.progress.lock().is_copied
    }

    /// Returns whether some tables are being copied again.
    pub fn is_recopying(&self) -> bool {
        !self.progress.lock().state.recopy.tables.is_empty()
    }

    /// Returns the progress of the initial copy, or of the tables that are copied again.
    pub fn copied_tables(&self) -> CopiedTables {
        self.progress.lock().state.tables.clone()
    }

    /// Returns the end of the source's binary log.
    pub async fn source_position(&self) -> Result<BinlogPosition> {
        let mut conn = self.source.connect().await?;
        self.source.position(&mut conn).await
    }

    fn checkpoint(&self) -> Result<Checkpoint> {
        let progress = self.progress.lock();
        let state =
            serde_json::to_string(&progress.state).map_err(|error| Error::Import(error.to_string()))?;
        Ok(Checkpoint {
            position: progress.position.clone(),
            is_copied: progress.is_copied,
            recopied: progress.state.recopy.finished,
            state,
        })
    }

    /// Stores the progress. Nothing may be applied meanwhile.
    pub async fn save(&self) -> Result<()> {
        let checkpoint = self.checkpoint()?;
        self.host.save(checkpoint).await.map_err(Error::Connection)
    }

    /// Reads the tables of the copy. While the copy is incomplete, this first drops the tables that must be
    /// copied again, such as the `changed` tables.
    pub async fn targets(&self, changed: &[Changed]) -> Result<Targets> {
        let mut conn = self.connect().await?;
        let mut schema = Schema::read(&mut conn, &self.scope).await?;
        if self.is_copied() {
            self.check_cascades(&schema)?;
            if self.is_recopying() {
                return recopy::targets(self, &mut conn, schema, changed).await;
            }
            return Ok(Targets { schema, copied: None, emptied: BTreeSet::new() });
        }
        self.progress.lock().state.tables.prune(&schema, changed, self.source.logs_cascades());
        self.save().await?;
        let copied = self.copied_tables();
        let mut void = schema.tables();
        void.retain(|table| copied.get(table).is_none());
        for table in &void {
            conn.query_drop(format!("DROP TABLE {}", table.name.quoted())).await?;
        }
        if !void.is_empty() {
            schema = Schema::read(&mut conn, &self.scope).await?;
        }
        Ok(Targets { schema, copied: Some(copied), emptied: BTreeSet::new() })
    }

    /// Refuses a table that the source can change without a trace in the followed part of its log.
    pub fn check_cascades(&self, schema: &Schema) -> Result<()> {
        let undefined = self.progress.lock().state.recopy.undefined_tables();
        for table in schema.tables().iter().filter(|table| !undefined.contains(&self.scope.key(&table.name)))
        {
            let mut cascading = table.foreign_keys.iter().filter(|key| key.cascades());
            if let Some(key) = cascading
                .find(|key| self.scope.covers(&key.parent.database) && !self.scope.selects(&key.parent))
            {
                return Err(Error::Import(format!(
                    "{0} has a cascading foreign key to {1}, so follow both tables or neither. If the job has begun \
                     to follow, drop that key on the source, and run: rutile migrate recopy {0}",
                    table.name, key.parent
                )));
            }
            let key = table
                .foreign_keys
                .iter()
                .find(|key| key.cascades() && !self.scope.covers(&key.parent.database));
            if let Some(key) = key.filter(|_| !self.source.logs_cascades()) {
                return Err(Error::Import(format!(
                    "{} has a cascading foreign key to {}, so that database must be followed too",
                    table.name, key.parent
                )));
            }
        }
        Ok(())
    }
}
