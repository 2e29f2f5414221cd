//! Prepared statements of a session. A statement is parsed once; its plans are in the server's plan cache.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use ahash::{AHashMap, AHashSet};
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
use serde::{Deserialize, Serialize};

use super::accounts::grant_tables::GrantDeletion;
use super::program::call;
use super::time_zone_tables::TimeZoneLoad;
use super::{Caller, QueryResult, dispatch, privileges};
use crate::instance::Instance;
use crate::instance::account_share::UsageGuard;
use crate::instance::connection::ConnectionHandle;
use crate::plan_cache::CachedStatement;
use crate::runner::checkpoint::{Delta, Entries, Key, decode_with_bytes};
use crate::runner::{Frame, StatementRequest, authorize, past, planning};

/// One prepared statement.
pub struct Prepared {
    /// The name from PREPARE.
    name: Option<String>,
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

/// The serialized form of a prepared statement, without its text.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct SavedStatement {
    name: Option<String>,
    parse_options: ParseOptions,
    database: Option<String>,
    derived_params: Vec<Option<DerivedParam>>,
}

/// The prepared statements that a session's proxy holds.
#[derive(Default)]
pub(crate) struct SavedStatements {
    last_id: u32,
    ids: AHashSet<u32>,
}

/// The ids of the statements that were prepared and deallocated between two checkpoints.
pub(crate) struct StatementChanges {
    last_id: u32,
    added: Vec<u32>,
    removed: Vec<u32>,
}

impl StatementChanges {
    pub(crate) fn removed(&self) -> &[u32] {
        &self.removed
    }
}

impl SavedStatements {
    pub(crate) fn apply(&mut self, changes: StatementChanges) {
        self.last_id = changes.last_id;
        self.ids.extend(changes.added);
        for id in &changes.removed {
            self.ids.remove(id);
        }
    }
}

impl Prepared {
    fn save(&self) -> (SavedStatement, &[u8]) {
        let Prepared {
            name,
            text,
            parse_options,
            database,
            derived_params,
            // These follow from the text.
            statement: _,
            params: _,
            set_vars: _,
            summary: _,
            shape: _,
            reservation: _,
            usage: _,
            // Only the response to COM_STMT_PREPARE needs these.
            columns: _,
        } = self;
        let saved = SavedStatement {
            name: name.clone(),
            parse_options: *parse_options,
            database: database.clone(),
            derived_params: derived_params.clone(),
        };
        (saved, text)
    }

    /// Creates a statement that has not been described.
    fn new(
        frame: &Frame,
        text: Bytes,
        parsed: Parsed,
        parse_options: ParseOptions,
        database: Option<String>,
    ) -> Result<Prepared> {
        let Parsed { statement, params, set_vars, tree_bytes, .. } = parsed;
        let mut reservation = frame.state.memory.reserve();
        // The shape is a second copy of the text.
        reservation.grow(tree_bytes + 2 * text.len())?;
        let shape =
            || Shape::scan(&text, parse_options, database.as_deref().unwrap_or_default().as_bytes(), true);
        Ok(Prepared {
            name: None,
            params,
            derived_params: Vec::new(),
            set_vars,
            columns: Schema::empty(),
            summary: frame.instance().statements.summary(&text, parse_options, database.as_deref()),
            shape: is_planned(&statement, frame).then(shape).flatten().map(Arc::new),
            statement: Arc::new(statement),
            database,
            text,
            parse_options,
            reservation,
            usage: None,
        })
    }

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
        self.insert(self.last_id, prepared);
        self.last_id
    }

    fn insert(&mut self, id: u32, prepared: Prepared) {
        let mut listed = PreparedUse::new(id, &prepared.text, prepared.parse_options);
        listed.name.clone_from(&prepared.name);
        self.status.lock().prepared.insert(id, listed);
        self.by_name.extend(prepared.name.as_ref().map(|name| (name.to_lowercase(), id)));
        self.by_id.insert(id, prepared);
    }

    /// Adds the changes since `saved` to a checkpoint, and returns them.
    pub(crate) fn add_changes(&self, saved: &SavedStatements, delta: &mut Delta) -> StatementChanges {
        // The other fields follow from these, or end with a statement.
        let PreparedStatements { by_id, last_id, by_name: _, executing: _, status: _ } = self;
        delta.put_if_changed(Key::LastPreparedId, last_id, &saved.last_id);
        let is_new = |id: &u32| by_id.contains_key(id);
        let added: Vec<u32> = match last_id.checked_sub(saved.last_id) {
            Some(count) if count as usize <= by_id.len() => {
                (saved.last_id..*last_id).map(|id| id + 1).filter(is_new).collect()
            }
            _ => by_id.keys().copied().filter(|id| !saved.ids.contains(id)).collect(),
        };
        let mut removed = Vec::new();
        if saved.ids.len() + added.len() != by_id.len() {
            removed.extend(saved.ids.iter().filter(|id| !by_id.contains_key(id)));
        }
        for id in &added {
            let (statement, text) = by_id[id].save();
            delta.put_with_bytes(Key::Prepared(*id), &statement, text);
        }
        removed.iter().for_each(|id| delta.remove(Key::Prepared(*id)));
        StatementChanges { last_id: *last_id, added, removed }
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
        self.add(Prepared { name: Some(name.to_owned()), ..prepared });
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

/// Returns whether a statement is one plan, which can be described and cached.
fn is_planned(statement: &Statement, frame: &Frame) -> bool {
    matches!(
        statement,
        Statement::Query(_) | Statement::Insert(_) | Statement::Update(_) | Statement::Delete(_)
    ) && GrantDeletion::of(statement, frame).is_none()
        && TimeZoneLoad::of(statement, frame).is_none()
}

/// Restores the prepared statements of a checkpoint, and returns their ids. They are only parsed, because their
/// tables may be gone. Each execution plans its statement and checks the privileges anyway.
pub(crate) fn restore(
    frame: &Frame,
    statements: &mut PreparedStatements,
    entries: &mut Entries,
) -> Result<Vec<u32>> {
    statements.last_id = entries.take(&Key::LastPreparedId)?;
    let mut ids = Vec::new();
    for (id, value) in entries.take_all(|key| if let Key::Prepared(id) = key { Some(*id) } else { None }) {
        let (SavedStatement { name, parse_options, database, derived_params }, text) =
            decode_with_bytes(&value)?;
        let parsed = parse_first(text, parse_options)?;
        let prepared = Prepared::new(frame, Bytes::copy_from_slice(text), parsed, parse_options, database)?;
        let mut prepared = Prepared { name, derived_params, ..prepared };
        count_prepared(frame, &mut prepared)?;
        statements.insert(id, prepared);
        ids.push(id);
    }
    Ok(ids)
}

/// Parses and describes a statement.
pub(crate) fn make_prepared(caller: &Caller<'_>, text: Bytes) -> Result<Prepared> {
    let mut parsed = parse_one(caller.frame, &text)?;
    if !is_preparable(&parsed.statement) || super::is_diagnostic(&parsed.statement) {
        return Err(Error::NotPreparable);
    }
    if parsed.params > PARAMS_MAX {
        return Err(Error::TooManyPlaceholders);
    }
    let frame = &*caller.frame;
    let warnings = std::mem::take(&mut parsed.warnings);
    let mut prepared = Prepared::new(frame, text, parsed, frame.settings().parse, frame.database.clone())?;
    if is_planned(&prepared.statement, frame) {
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
