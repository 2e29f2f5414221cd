//! Prepared statements of a session. A statement is parsed once; its plans are in the server's plan cache.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use ahash::AHashMap;
use bytes::Bytes;
use parking_lot::Mutex;
use rutile_base::checkpoint::interruptible;
use rutile_base::{MemoryTracker, Reservation};
use rutile_client::TxnMode;
use rutile_error::{Error, Result, Warning};
use rutile_executor::context::{StatementContext, StatementTxn};
use rutile_expr::ValueCharge;
use rutile_monitor::events::{PreparedUse, SessionStatus};
use rutile_monitor::statements::Summary;
use rutile_parser::ast::{PrepareSource, SetVar, Statement};
use rutile_parser::text::shape::Shape;
use rutile_parser::{ParseOptions, Parsed, parse_first};
use rutile_planner::plan::{DerivedParam, Schema, SchemaRef};

use super::accounts::grant_tables::GrantDeletion;
use super::program::call;
use super::time_zone_tables::TimeZoneLoad;
use super::{Caller, QueryResult, dispatch, privileges};
use crate::instance::Instance;
use crate::instance::account_share::UsageGuard;
use crate::instance::connection::ConnectionHandle;
use crate::plan_cache::{self, CachedStatement};
use crate::runner::{Frame, StatementRequest, authorize, past, planning};

/// One prepared statement.
pub struct Prepared {
    /// Syntax tree.
    pub statement: Arc<Statement>,
    /// SQL text, for the process list.
    pub text: Bytes,
    /// The options at prepare time, with which the text was parsed.
    pub parse_options: ParseOptions,
    /// The default database at prepare time. It applies to every execution, whatever USE has selected since.
    pub database: Option<String>,
    /// Number of `?` placeholders.
    pub params: usize,
    /// The parameter types derived at prepare time; see `Plan::derived_params`.
    pub derived_params: Vec<Option<DerivedParam>>,
    /// Variables set by `SET_VAR` hints.
    pub set_vars: Arc<[SetVar]>,
    /// Result columns, as far as they were known at prepare time.
    pub columns: SchemaRef,
    /// Statement summary that accumulates the executions.
    pub summary: Arc<Summary>,
    /// The key of the statement in the plan cache, if its plans can be cached.
    pub shape: Option<Arc<Shape>>,
    reservation: Reservation,
    /// Counts the statement in the share of the account.
    usage: Option<UsageGuard>,
}

impl Prepared {
    /// Returns the statement's entry in the plan cache, if its plans can be cached.
    pub(crate) fn cached(&self, instance: &Instance) -> Option<CachedStatement> {
        Some(instance.plan_cache.get_prepared(Arc::clone(self.shape.as_ref()?), &self.statement, self.params))
    }
}

/// The prepared statements of a session.
pub struct PreparedStatements {
    by_id: AHashMap<u32, Prepared>,
    /// Ids of the statements created by PREPARE, by lowercase name.
    by_name: AHashMap<String, u32>,
    last_id: u32,
    /// The statements that EXECUTE is running, outermost first.
    executing: Vec<u32>,
    /// Lists the statements for other connections.
    status: Arc<Mutex<SessionStatus>>,
}

impl PreparedStatements {
    pub(super) fn new(connection: &ConnectionHandle) -> PreparedStatements {
        PreparedStatements {
            by_id: AHashMap::new(),
            by_name: Default::default(),
            last_id: 0,
            executing: Vec::new(),
            status: Arc::clone(&connection.status),
        }
    }

    /// Stores a statement and returns its new id.
    pub fn add(&mut self, prepared: Prepared) -> u32 {
        self.last_id = self.last_id.wrapping_add(1).max(1);
        let listed = PreparedUse::new(self.last_id, &prepared.text, prepared.parse_options);
        self.status.lock().prepared.insert(self.last_id, listed);
        self.by_id.insert(self.last_id, prepared);
        self.last_id
    }

    /// Returns the statement with this id.
    ///
    /// # Errors
    ///
    /// Fails with `UnknownStatement` (1243), naming `operation`, if the id is unknown.
    pub fn get(&self, id: u32, operation: &'static str) -> Result<&Prepared> {
        self.by_id.get(&id).ok_or_else(|| unknown_statement_error(id.to_string(), operation))
    }

    /// Returns the statement with this id, if there is one.
    pub fn peek(&self, id: u32) -> Option<&Prepared> {
        self.by_id.get(&id)
    }

    /// Returns the statement with this id if it was prepared under another default database than the frame's.
    pub(crate) fn in_other_database(&self, id: Option<u32>, frame: &Frame) -> Option<&Prepared> {
        self.peek(id?).filter(|prepared| prepared.database != frame.database)
    }

    /// Removes a statement. Returns whether it existed.
    pub fn remove(&mut self, id: u32) -> bool {
        self.status.lock().prepared.remove(&id);
        self.by_id.remove(&id).is_some()
    }

    /// Stores a statement for `PREPARE name FROM …`. Returns whether it replaced one with the same name.
    pub fn add_named(&mut self, name: &str, prepared: Prepared) -> bool {
        let replaced = self.remove_named(name).is_ok();
        let id = self.add(prepared);
        self.status.lock().prepared.entry(id).and_modify(|listed| listed.name = Some(name.to_owned()));
        self.by_name.insert(name.to_lowercase(), id);
        replaced
    }

    /// Returns the id of a named statement.
    ///
    /// # Errors
    ///
    /// Fails with `UnknownStatement` (1243) if the name is unknown.
    pub fn id_of(&self, name: &str, operation: &'static str) -> Result<u32> {
        let id = self.by_name.get(&name.to_lowercase()).copied();
        id.ok_or_else(|| unknown_statement_error(name.to_owned(), operation))
    }

    /// Removes a statement for `DEALLOCATE PREPARE name`.
    ///
    /// # Errors
    ///
    /// Fails with `UnknownStatement` (1243) if the name is unknown.
    pub fn remove_named(&mut self, name: &str) -> Result<()> {
        let id = self.by_name.remove(&name.to_lowercase());
        let id = id.ok_or_else(|| unknown_statement_error(name.to_owned(), "DEALLOCATE PREPARE"))?;
        self.remove(id);
        Ok(())
    }

    /// Returns the number of prepared statements.
    pub fn len(&self) -> usize {
        self.by_id.len()
    }

    /// Returns whether there are no prepared statements.
    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// Removes all statements and returns how many there were.
    pub fn clear(&mut self) -> usize {
        self.by_name.clear();
        self.status.lock().prepared.clear();
        let count = self.by_id.len();
        self.by_id = AHashMap::new();
        count
    }
}

fn unknown_statement_error(handler: String, operation: &'static str) -> Error {
    Error::UnknownStatement { handler, operation }
}

/// Returns whether the statement can be prepared.
pub fn is_preparable(statement: &Statement) -> bool {
    !matches!(
        statement,
        Statement::Prepare { .. }
            | Statement::Execute { .. }
            | Statement::Deallocate { .. }
            | Statement::LoadData(_)
            | Statement::Handler(_)
            | Statement::Xa(_)
            | Statement::Signal(_)
            | Statement::CreateRoutine(_)
            | Statement::AlterRoutine { .. }
            | Statement::CreateTrigger(_)
            | Statement::CreateEvent(_)
            | Statement::AlterEvent(_)
            | Statement::DropProgram { .. }
            | Statement::SpatialSystem(_)
            | Statement::Empty
    )
}

/// Maximum number of `?` placeholders in a statement. The protocol encodes the count in 16 bits.
const PARAMS_MAX: usize = 65_535;
/// Estimated size of the description of a result column, with its names.
const COLUMN_BYTES: usize = 512;

/// Length from which parsing is subject to KILL and the memory quota.
pub(crate) const LONG_TEXT_BYTES: usize = 16 << 10;

/// Parses the first statement of a text.
pub(crate) fn parse(frame: &Frame, text: &[u8]) -> Result<Parsed> {
    let settings = frame.settings();
    let killed = &frame.state.connection.killed;
    if text.len() < LONG_TEXT_BYTES {
        return parse_first(text, settings.parse);
    }
    let memory = Arc::new(MemoryTracker::with_budget(
        &frame.state.connection.memory_budget(),
        settings.memory_quota_bytes,
    ));
    let parsed = interruptible(killed, &memory, || parse_first(text, settings.parse))?;
    if killed.load(Ordering::Relaxed) { Err(Error::QueryInterrupted) } else { Ok(parsed) }
}

/// Parses SQL text that must contain exactly one statement.
fn parse_one(frame: &Frame, text: &[u8]) -> Result<Parsed> {
    let parsed = parse(frame, text)?;
    if parsed.end < text.len() {
        let near = String::from_utf8_lossy(&text[parsed.end..]).chars().take(80).collect();
        let line = memchr::memchr_iter(b'\n', &text[..parsed.end]).count() + 1;
        return Err(Error::Parse { near, line });
    }
    Ok(parsed)
}

/// Counts a new statement against `max_prepared_stmt_count` and the account's share of that.
pub(crate) fn count_prepared(frame: &Frame, prepared: &mut Prepared) -> Result<()> {
    let instance = frame.instance();
    let max = match instance.globals().get("max_prepared_stmt_count") {
        Some(value) => value.as_u64(),
        None => 16_382,
    };
    if instance.counters.prepared.fetch_add(1, Ordering::Relaxed) >= max {
        instance.counters.prepared.fetch_sub(1, Ordering::Relaxed);
        return Err(Error::TooManyPrepared { max });
    }
    let usage = frame.state.connection.share().map(|share| share.count_prepared(max)).transpose();
    if usage.is_err() {
        instance.counters.prepared.fetch_sub(1, Ordering::Relaxed);
    }
    prepared.usage = usage?;
    Ok(())
}

/// Parses and describes a statement.
pub(crate) fn make_prepared(caller: &Caller<'_>, text: Bytes) -> Result<Prepared> {
    let parsed = parse_one(caller.frame, &text)?;
    if !is_preparable(&parsed.statement) || super::is_diagnostic(&parsed.statement) {
        return Err(Error::NotPreparable);
    }
    if parsed.params > PARAMS_MAX {
        return Err(Error::TooManyPlaceholders);
    }
    let Parsed { statement, params, set_vars, warnings, tree_bytes, .. } = parsed;
    let mut reservation = caller.frame.state.memory.reserve();
    // The shape is a second copy of the text.
    reservation.grow(tree_bytes + 2 * text.len())?;
    let is_command = GrantDeletion::of(&statement, caller.frame).is_some()
        || TimeZoneLoad::of(&statement, caller.frame).is_some();
    let is_planned = !is_command
        && matches!(
            statement,
            Statement::Query(_) | Statement::Insert(_) | Statement::Update(_) | Statement::Delete(_)
        );
    let mut prepared = Prepared {
        statement: Arc::new(statement),
        database: caller.frame.database.clone(),
        params,
        derived_params: Vec::new(),
        set_vars,
        columns: Schema::empty(),
        summary: caller.frame.summary(&text),
        shape: plan_cache::shape(&text, caller.frame.database.as_deref(), &caller.frame.settings(), true)
            .filter(|_| is_planned)
            .map(Arc::new),
        text,
        parse_options: caller.frame.settings().parse,
        reservation,
        usage: None,
    };
    if is_planned {
        describe(caller, &mut prepared)?;
    } else if let Statement::Call(call) = &*prepared.statement {
        privileges::check(caller.frame, &prepared.statement)?;
        call::resolve_procedure(caller, call)?;
    }
    for Warning { level, code, message } in warnings {
        caller.frame.warnings.push(level, code, message);
    }
    Ok(prepared)
}

/// Finds the result columns, as far as they are known without parameter values, and the derived parameter
/// types. As in MySQL, unresolved names and missing privileges fail at prepare time.
fn describe(caller: &Caller<'_>, prepared: &mut Prepared) -> Result<()> {
    let txn = StatementTxn::autocommit(caller.frame.client.clone(), TxnMode::Optimistic, true);
    let request = StatementRequest { text: prepared.text.clone(), ..StatementRequest::default() };
    let mut ctx = caller.frame.context(caller.txn, txn, &request, false);
    let build = |ctx: &StatementContext| planning::plan(&prepared.statement, prepared.params, ctx);
    // A plan that was built without parameter values serves no execution, unless there are no parameters.
    let mut plan = match prepared.cached(caller.frame.instance()).filter(|_| prepared.params > 0) {
        None => build(&ctx).map(Arc::new),
        Some(cached) => {
            let cache = &caller.frame.instance().plan_cache;
            let settings = caller.frame.settings();
            match cached.find(&settings, &mut ctx) {
                Some((_, plan)) => Ok(plan),
                None => cache
                    .plan(&cached, &settings, &mut ctx, |ctx| Ok((build(ctx)?, true)))
                    .map(|(_, plan)| plan),
            }
        }
    };
    // The time of `AS OF TIMESTAMP` is known only when the statement runs, so the present stands in for it.
    let reads_past = ctx.past.is_missing();
    while past::assume_present(&ctx) {
        plan = build(&ctx).map(Arc::new);
    }
    let plan = match plan
        .and_then(|plan| authorize::check_privileges_in(&plan, caller.frame, caller.txn).map(|()| plan))
    {
        // The statement may still be valid for the definitions of that time.
        Err(_) if reads_past => return Ok(()),
        plan => plan?,
    };
    if !matches!(&*prepared.statement, Statement::Query(query) if query.into.is_some()) {
        prepared.columns = plan.schema();
        prepared.reservation.grow(prepared.columns.columns.len() * COLUMN_BYTES)?;
    }
    prepared.derived_params.clone_from(&plan.derived_params);
    Ok(())
}

/// Runs `PREPARE name FROM 'text' | @var`.
pub(super) fn prepare_named(caller: &mut Caller<'_>, name: &str, source: &PrepareSource) -> Result<()> {
    let text = match source {
        PrepareSource::Text(text) => Bytes::copy_from_slice(text),
        PrepareSource::UserVar(variable) => match caller.frame.user_vars.get(variable) {
            Some((datum, _)) => Bytes::from(datum.as_bytes().unwrap_or_default().to_vec()),
            None => Bytes::from_static(b"NULL"),
        },
    };
    let mut prepared = make_prepared(caller, text)?;
    count_prepared(caller.frame, &mut prepared)?;
    if caller.objects()?.prepared.add_named(name, prepared) {
        caller.frame.instance().counters.prepared.fetch_sub(1, Ordering::Relaxed);
    }
    Ok(())
}

/// Runs `EXECUTE name USING @a, …`.
pub(super) async fn execute(
    caller: &mut Caller<'_>,
    name: &str,
    using: &[String],
    request: StatementRequest,
) -> Result<QueryResult> {
    let mut charge = ValueCharge::default();
    let mut params = Vec::with_capacity(using.len());
    for variable in using {
        let value = caller.frame.user_vars.get(variable).map(|(value, _)| value).unwrap_or_default();
        charge.add(&value, &caller.frame.state.memory)?;
        params.push(value);
    }
    let instance = Arc::clone(caller.frame.instance());
    let statements = &mut caller.objects()?.prepared;
    let id = statements.id_of(name, "EXECUTE")?;
    let prepared = statements.get(id, "EXECUTE")?;
    if params.len() != prepared.params {
        return Err(Error::WrongArguments { to: "EXECUTE".to_owned() });
    }
    let statement = Arc::clone(&prepared.statement);
    let request = StatementRequest {
        text: prepared.text.clone(),
        parse_options: Some(prepared.parse_options),
        params,
        prepared: Some(id),
        cached: prepared.cached(&instance),
        set_vars: Arc::clone(&prepared.set_vars),
        marker_variables: using.to_vec(),
        date_params: Vec::new(),
        variable_types: None,
        program_plan: None,
        ..request
    };
    if statements.executing.contains(&id) {
        return Err(Error::RecursivePreparedStatement);
    }
    statements.executing.push(id);
    let result = Box::pin(dispatch::execute(caller, statement, request)).await;
    caller.objects()?.prepared.executing.pop();
    result
}

/// Runs `DEALLOCATE PREPARE name`.
pub(super) fn deallocate(caller: &mut Caller<'_>, name: &str) -> Result<()> {
    caller.objects()?.prepared.remove_named(name)?;
    caller.frame.instance().counters.prepared.fetch_sub(1, Ordering::Relaxed);
    Ok(())
}
