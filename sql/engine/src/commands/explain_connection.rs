//! EXPLAIN FOR CONNECTION of a connection on another SQL server. A plan cannot be sent, so that server checks
//! the privileges and formats the result.

use std::collections::BTreeSet;
use std::sync::Arc;

use rutile_auth::{AccountName, SecurityContext};
use rutile_base::MemoryTracker;
use rutile_cluster::peers::PeerRequest;
use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_executor::operator::explain;
use rutile_expr::EvalContext;
use rutile_parser::ast;
use rutile_planner::binder::explain_format;
use rutile_planner::plan::advice::IndexAdvice;
use rutile_planner::plan::{ExplainPlan, Format, Plan, Schema};
use rutile_types::Datum;
use serde::{Deserialize, Serialize};

use super::{Caller, QueryResult};
use crate::instance::Instance;
use crate::runner::authorize::check_objects;
use crate::show::ShowResult;

/// Asks for the plan of a connection's running statement, on behalf of an account with these active roles.
#[derive(Serialize, Deserialize)]
pub(crate) struct ExplainConnection {
    id: u64,
    format: Format,
    account: AccountName,
    roles: BTreeSet<AccountName>,
    client: String,
}

/// A value in the result of EXPLAIN.
#[derive(Serialize, Deserialize)]
pub(crate) enum Cell {
    Null,
    UInt(u64),
    Double(f64),
    Text(String),
}

impl PeerRequest for ExplainConnection {
    const METHOD: &'static str = "explain_connection";
    /// The rows, or the number, SQLSTATE and message of an error.
    type Response = std::result::Result<Vec<Vec<Cell>>, (u16, String, String)>;
}

/// Lets other servers explain the statements that run on this one.
pub fn serve_explain_requests(instance: &Arc<Instance>) {
    instance.handle(ExplainConnection::answer);
}

impl ExplainConnection {
    fn answer(instance: &Instance, request: Self) -> <Self as PeerRequest>::Response {
        request
            .rows(instance)
            .map_err(|error| (error.code(), error.sql_state().to_owned(), error.to_string()))
    }

    fn rows(&self, instance: &Instance) -> Result<Vec<Vec<Cell>>> {
        let schema = instance.catalog.snapshot();
        let access = if instance.config.skip_grant_tables {
            SecurityContext::unrestricted()
        } else {
            SecurityContext::new(schema.accounts(), &self.account, &self.roles, &self.client)
        };
        let (text, target) = instance.running_plan(self.id, &access)?;
        check_objects(&target, true, &access, instance)?;
        let target = Box::new(Plan::clone(&target));
        let schema = Schema::new(Vec::new());
        if self.format == Format::Advice {
            return Err(Error::not_supported("FORMAT=ADVICE with ANALYZE or FOR CONNECTION"));
        }
        let advice = IndexAdvice::default();
        let plan = ExplainPlan {
            analyze: false,
            format: self.format,
            text,
            target,
            planning_steps: 0,
            advice,
            schema,
        };
        let memory = MemoryTracker::with_budget(&instance.memory, instance.config.query_quota_bytes());
        let eval = EvalContext { memory: Arc::new(memory), ..EvalContext::default() };
        let cell = |datum| match datum {
            Datum::UInt(number) => Cell::UInt(number),
            Datum::Double(number) => Cell::Double(number),
            Datum::String(text) => Cell::Text(text),
            _ => Cell::Null,
        };
        let rows = explain::rows(&plan, &|_| None, &eval)?;
        Ok(rows.into_iter().map(|row| row.into_iter().map(cell).collect()).collect())
    }
}

/// Returns the connection that `explain` names, if it belongs to another server.
pub(super) fn remote_connection(caller: &Caller<'_>, explain: &ast::Explain) -> Option<u64> {
    match explain.target {
        ast::ExplainTarget::Connection(id) if !explain.analyze && explain.into.is_none() => {
            caller.frame.instance().is_remote(id).then_some(id)
        }
        _ => None,
    }
}

/// Runs EXPLAIN FOR CONNECTION on the server of connection `id`.
pub(super) async fn explain_remote(
    caller: &mut Caller<'_>,
    id: u64,
    explain: &ast::Explain,
    ctx: Arc<StatementContext>,
) -> Result<QueryResult> {
    let format = explain_format(explain, ctx.bind_context(&[]))?;
    let access = caller.frame.identity.security_context();
    let account = access.account.clone();
    let roles = access.roles.clone();
    let client = access.client.clone();
    let request = ExplainConnection { id, format, account, roles, client };
    let answer = caller.frame.instance().call_server_of(id, request).await?;
    let rows = answer.map_err(|(code, state, message)| Error::Relayed { code, state, message })?;
    let datum = |cell| match cell {
        Cell::Null => Datum::Null,
        Cell::UInt(number) => Datum::UInt(number),
        Cell::Double(number) => Datum::Double(number),
        Cell::Text(text) => Datum::String(text),
    };
    let rows = rows.into_iter().map(|row| row.into_iter().map(datum).collect()).collect();
    Ok(caller.output_to_result(ShowResult::new(format.columns(false), rows).output()?, ctx))
}
