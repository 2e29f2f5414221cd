//! The statements that have no plan, and the one function (`dispatch::execute`) through which every statement
//! of a client, a stored program or an event runs.

mod accounts;
pub(crate) mod admin;
mod analyze;
pub(crate) mod audit;
mod bindings;
mod binlog;
mod clone;
mod create_select;
pub(crate) mod created_names;
mod definition;
pub(crate) mod dispatch;
mod encryption;
pub mod explain_connection;
mod globals;
mod handler;
mod history;
mod maintenance;
pub mod outcome;
pub mod prepared;
pub(crate) mod privileges;
pub mod program;
mod replica;
mod resource_groups;
pub(crate) mod set;
mod split;
pub(crate) mod table_locks;
mod time_zone_tables;
pub(crate) mod tracking;
mod transaction;
mod undo;
mod xa;

use std::sync::Arc;

use rutile_error::{Error, Result};
use rutile_executor::context::{Output, StatementContext};
use rutile_expr::OnBadValue;
use rutile_parser::ast::{self, ShowTarget, Statement};
use rutile_types::{Datum, FieldType};

use self::created_names::CreatedNames;
use self::handler::OpenHandlers;
use self::outcome::{OkInfo, QueryResult};
use self::prepared::PreparedStatements;
use self::program::ProgramState;
use crate::instance::connection::ConnectionHandle;
use crate::runner::{Frame, Outcome, ResultSet, Runner, StatementRequest};
use crate::transaction::TransactionState;

/// The client or stored program on whose behalf a statement runs.
pub(crate) struct Caller<'a> {
    pub frame: &'a mut Frame,
    pub txn: &'a mut TransactionState,
    pub programs: &'a mut ProgramState,
    /// `None` in a stored function or trigger.
    pub objects: Option<&'a mut SessionObjects>,
}

/// The named objects that a session's commands have created.
pub(crate) struct SessionObjects {
    pub prepared: PreparedStatements,
    pub handlers: OpenHandlers,
    pub created_names: CreatedNames,
}

impl SessionObjects {
    pub(crate) fn new(connection: &ConnectionHandle) -> SessionObjects {
        SessionObjects {
            prepared: PreparedStatements::new(connection),
            handlers: OpenHandlers::default(),
            created_names: CreatedNames::default(),
        }
    }
}

impl Caller<'_> {
    /// Returns a runner for the caller's statements that have a plan.
    pub fn runner(&mut self) -> Runner<'_> {
        Runner { frame: self.frame, txn: self.txn }
    }

    /// Returns the program that runs in `frame` as a caller.
    fn in_frame<'b>(&'b mut self, frame: &'b mut Frame) -> Caller<'b> {
        Caller { frame, txn: self.txn, programs: self.programs, objects: self.objects.as_deref_mut() }
    }

    fn objects(&mut self) -> Result<&mut SessionObjects> {
        self.objects.as_deref_mut().ok_or(Error::NotAllowedInFunction { statement: "Dynamic SQL" })
    }

    /// Runs a statement that has a plan.
    async fn run(&mut self, statement: &Statement, request: &StatementRequest) -> Result<QueryResult> {
        Ok(match self.runner().run(statement, request).await? {
            Outcome::Done(ctx) => QueryResult::Ok(self.effects_ok(&ctx)),
            Outcome::Rows(rows) => QueryResult::Rows(rows),
        })
    }

    /// Evaluates the expressions of a statement that has no plan of its own, such as the values of SET.
    async fn evaluate(
        &mut self,
        exprs: Vec<ast::Expr>,
        ctx: &StatementContext,
    ) -> Result<Vec<(Datum, FieldType)>> {
        if exprs.is_empty() {
            return Ok(Vec::new());
        }
        let request = StatementRequest {
            text: ctx.text.clone(),
            params: ctx.eval.params.clone(),
            attributes: Arc::clone(&ctx.eval.query_attributes),
            date_params: ctx.date_params.to_vec(),
            variable_types: ctx.variable_types.clone(),
            is_assigned: ctx.eval.on_bad_value == OnBadValue::Fail,
            ..StatementRequest::default()
        };
        Box::pin(self.runner().evaluate(exprs, &request)).await
    }

    /// Evaluates one expression; see [`Caller::evaluate`].
    async fn evaluate_one(&mut self, expr: &ast::Expr, ctx: &StatementContext) -> Result<(Datum, FieldType)> {
        let value = self.evaluate(vec![expr.clone()], ctx).await?.pop();
        value.ok_or_else(|| Error::internal("expression has no value"))
    }

    /// Creates the context for a statement that is not retried.
    fn statement_context(&self, request: &StatementRequest, strict: bool) -> Arc<StatementContext> {
        let txn = self.txn.for_metadata(&self.frame.client);
        Arc::new(self.frame.context(self.txn, txn, request, strict))
    }

    /// Builds the OK response for a statement that affects no rows.
    fn ok(&self) -> OkInfo {
        OkInfo::new(self.frame, self.txn)
    }

    /// Builds the OK response for a statement that changed rows.
    fn effects_ok(&mut self, ctx: &StatementContext) -> OkInfo {
        self.frame.found_rows = ctx.effects.found_rows().unwrap_or(self.frame.found_rows);
        OkInfo {
            affected_rows: ctx.effects.affected_rows(),
            insert_id: ctx.effects.insert_id(),
            info: ctx.effects.info(),
            ..self.ok()
        }
    }

    /// Converts an already materialized output into a query result.
    fn output_to_result(&mut self, output: Output, ctx: Arc<StatementContext>) -> QueryResult {
        match output {
            Output::Done => QueryResult::Ok(self.effects_ok(&ctx)),
            Output::Rows { schema, rows } => QueryResult::Rows(ResultSet { schema, rows, context: ctx }),
        }
    }
}

/// Returns whether the statement reads the previous statement's warnings and must therefore preserve them.
pub(crate) fn is_diagnostic(statement: &Statement) -> bool {
    match statement {
        Statement::Show(show) => {
            matches!(show.target, ShowTarget::Warnings { .. } | ShowTarget::Errors { .. })
        }
        Statement::GetDiagnostics(_) => true,
        _ => false,
    }
}
