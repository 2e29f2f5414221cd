//! A statement context without a cluster or a session, for unit tests.

use std::sync::Arc;
use std::sync::OnceLock;

use async_trait::async_trait;
use parking_lot::Mutex;
use rutile_base::MemoryBudget;
use rutile_client::Client;
use rutile_client::PdRequest;
use rutile_client::PdResponse;
use rutile_client::StoreRequest;
use rutile_client::StoreResponse;
use rutile_client::Transport;
use rutile_client::TransportError;
use rutile_client::TxnMode;
use rutile_executor::context::SessionContext;
use rutile_expr::EvalContext;
use rutile_proto::ids::StoreId;
use rutile_proto::ids::{ClusterId, Timestamp};
use rutile_types::{Collation, Datum, FieldType};
use tokio_util::sync::CancellationToken;

use rutile_auth::AccountName;
use rutile_auth::SecurityContext;
use rutile_catalog::temporary::TemporaryTables;
use rutile_error::Error;
use rutile_error::Result;
use rutile_executor::context::Effects;
use rutile_executor::context::ExecutionSettings;
use rutile_executor::context::StatementContext;
use rutile_executor::context::StatementTxn;
use rutile_planner::context::Environment;
use rutile_planner::context::VariableScope;
use rutile_schema::model::{DatabaseId, DatabaseInfo, InfoSchema, TableInfo};

struct NoCluster;

#[async_trait]
impl Transport for NoCluster {
    fn cluster_id(&self) -> ClusterId {
        ClusterId::new(1).expect("not zero")
    }

    async fn tso(&self, _: u32) -> Result<Timestamp, TransportError> {
        Err(TransportError::not_sent("no cluster"))
    }

    async fn pd(&self, _: PdRequest) -> Result<PdResponse, TransportError> {
        Err(TransportError::not_sent("no cluster"))
    }

    async fn store(&self, _: StoreId, _: StoreRequest) -> Result<StoreResponse, TransportError> {
        Err(TransportError::not_sent("no cluster"))
    }
}

struct NoServer;

impl Environment for NoServer {
    fn variable(&self, _: Option<VariableScope>, name: &str) -> Result<(Datum, FieldType)> {
        match name {
            "character_set_database" => {
                Ok((Datum::from("utf8mb4"), FieldType::varchar(7, Collation::DEFAULT)))
            }
            "autocommit" => Ok((Datum::Int(1), FieldType::bigint())),
            "default_storage_engine" | "default_tmp_storage_engine" => {
                Ok((Datum::String("InnoDB".to_owned()), FieldType::varchar(6, Collation::DEFAULT)))
            }
            name => Err(Error::UnknownVariable { name: name.to_owned() }),
        }
    }

    fn variables(&self, _: VariableScope) -> Vec<(String, String)> {
        Vec::new()
    }

    fn status(&self, _: VariableScope) -> Vec<(String, String)> {
        Vec::new()
    }

    fn optimizer_trace(&self) -> Option<(String, String)> {
        None
    }

    fn previous_warnings(&self) -> Vec<rutile_error::Warning> {
        Vec::new()
    }

    fn security_context(&self) -> Arc<SecurityContext> {
        Arc::new(SecurityContext::unrestricted())
    }

    fn mandatory_roles(&self) -> Vec<AccountName> {
        Vec::new()
    }

    fn is_client_disconnected(&self) -> bool {
        false
    }
}

pub fn context(tables: &[Arc<TableInfo>]) -> StatementContext {
    let client = Client::new(Arc::new(NoCluster));
    let db = DatabaseInfo { id: DatabaseId(1), name: "test".to_owned(), collation: Collation::DEFAULT };
    let session = SessionContext {
        connection_id: 1,
        client: client.clone(),
        catalog: None,
        database: Some("test".to_owned()),
        temporary: TemporaryTables::new(&Client::new(Arc::new(NoCluster)), MemoryBudget::new(0)).1,
        statistics: Arc::default(),
        vector_indexes: Arc::default(),
        environment: Arc::new(NoServer),
        settings: ExecutionSettings::default(),
    };
    StatementContext {
        session: Arc::new(session),
        inserted_rows: Mutex::default(),
        schema: Arc::new(InfoSchema::new(1, [(db, tables.to_vec())])),
        lease: rutile_cluster::membership::SchemaLease::default(),
        text: bytes::Bytes::new(),
        parse_options: rutile_parser::ParseOptions::default(),
        eval: Arc::new(EvalContext::default()),
        txn: StatementTxn::autocommit(client, TxnMode::Optimistic, false),
        memory: Arc::default(),
        effects: Effects::default(),
        cancel: CancellationToken::new(),
        local_files: None,
        locks: None,
        past: Default::default(),
        planning_statistics: Mutex::default(),
        definitions: OnceLock::new(),
        rules: std::sync::OnceLock::new(),
        stopwords: std::sync::OnceLock::new(),
        date_params: Box::default(),
        variable_types: None,
        programs: None,
        memory_queue: None,
    }
}
