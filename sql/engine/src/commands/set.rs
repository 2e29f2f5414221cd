//! SET: system and user variables, NAMES, CHARACTER SET, TRANSACTION. Also USE.

use std::sync::Arc;

use rutile_auth::SecurityContext;
use rutile_base::checkpoint::checkpoint;
use rutile_ddl::stopwords;
use rutile_error::{Error, Result, Warning, WarningLevel};
use rutile_executor::context::{IsolationLevel, StatementContext};
use rutile_parser::ast;
use rutile_parser::ast::{Expr, Literal, SetItem, SetTransaction, SetVar, VarScope};
use rutile_parser::grammar::warnings;
use rutile_schema::model::resource_group::are_account_limits_enabled;
use rutile_types::{Charset, Collation, Datum, Decimal, FieldType, SqlMode};

use super::{Caller, globals, privileges, transaction};
use crate::runner::Frame;
use crate::variables::definitions::{Scopes, Variable, VariableKind};
use crate::variables::layers::Assignment;
use crate::variables::{
    SessionVariables, VariableValue, check_client_charset, coerce, lookup, value_in, with_dependents,
};

/// Sets the variables that SET NAMES changes.
pub(crate) fn set_names(variables: &mut SessionVariables, collation: Collation) {
    let charset = collation.charset().name();
    variables.set([
        ("character_set_client", VariableValue::text(charset)),
        ("character_set_connection", VariableValue::text(charset)),
        ("character_set_results", VariableValue::text(charset)),
        ("collation_connection", VariableValue::text(collation.name())),
    ]);
}

/// A validated assignment that is ready to be applied.
enum VariableChange {
    User(String, Datum, FieldType),
    Session(Vec<(&'static str, VariableValue)>),
    Global(Assignment),
}

/// The work of checking or assigning one variable, in the units of [`checkpoint`].
const ASSIGNMENT_STEPS: usize = 256;

/// Runs SET: all values are computed and checked before the first is assigned.
pub(crate) async fn set(
    caller: &mut Caller<'_>,
    items: &[SetItem],
    ctx: &Arc<StatementContext>,
) -> Result<()> {
    let collation = ctx.eval.connection_collation;
    let mut literals = Vec::with_capacity(items.len());
    let mut computed = Vec::new();
    for item in items {
        let expr = match item {
            SetItem::User { value, .. } => Some(value),
            SetItem::System { name, value, .. } => lookup(name).map(|_| value.as_ref())?,
            SetItem::Names { .. } | SetItem::CharacterSet(_) => None,
        };
        let literal = match (item, expr) {
            (_, Some(Expr::Literal(literal, _))) => simple_literal(literal, collation),
            // A bare word is taken as a string, as in `SET sql_mode = ansi`.
            (SetItem::System { .. }, Some(Expr::Column(word))) if word.table.is_none() => {
                simple_literal(&Literal::str(word.name.clone().into_bytes()), collation)
            }
            _ => None,
        };
        computed.extend(expr.filter(|_| literal.is_none()).cloned());
        literals.push(literal);
    }
    let mut computed = caller.evaluate(computed, ctx).await?.into_iter();
    let mut changes = Vec::with_capacity(items.len());
    for (item, literal) in items.iter().zip(literals) {
        checkpoint(ASSIGNMENT_STEPS);
        ctx.check_cancelled()?;
        let next_value =
            || literal.or_else(|| computed.next()).ok_or_else(|| Error::internal("SET has no value"));
        changes.push(match item {
            SetItem::User { name, .. } => {
                let (datum, field_type) = next_value()?;
                VariableChange::User(name.clone(), datum, field_type)
            }
            SetItem::System { scope, name, value } => {
                let value = if value.is_some() { Some(next_value()?.0) } else { None };
                check_stopword_table(name, value.as_ref(), ctx)?;
                system_change(caller, *scope, name, value)?
            }
            SetItem::Names { charset, collate } => {
                names_change(charset.as_deref(), collate.as_deref(), ctx.eval.utf8mb4_collation)?
            }
            SetItem::CharacterSet(charset) => character_set_change(caller, charset.as_deref())?,
        });
    }
    let global = |change: &VariableChange| match change {
        VariableChange::Global(assignment) => Some(assignment.clone()),
        _ => None,
    };
    let assignments: Vec<_> = changes.iter().filter_map(global).collect();
    if !assignments.is_empty() {
        Box::pin(globals::set_globals(caller, assignments, ctx)).await?;
    }
    // Each call of `assign` derives all settings again, so session values are collected.
    let mut pending = Vec::new();
    for change in changes {
        checkpoint(ASSIGNMENT_STEPS);
        match change {
            VariableChange::User(name, datum, field_type) => {
                caller.frame.user_vars.set(&name, datum, field_type)?
            }
            VariableChange::Global(_) => {}
            VariableChange::Session(values) => {
                let may_commit = values.iter().any(|(name, _)| *name == "autocommit");
                pending.extend(values);
                if may_commit {
                    assign(caller, std::mem::take(&mut pending)).await?;
                }
            }
        }
    }
    if pending.is_empty() { Ok(()) } else { assign(caller, pending).await }
}

async fn assign(caller: &mut Caller<'_>, values: Vec<(&'static str, VariableValue)>) -> Result<()> {
    let old_settings = caller.frame.settings();
    for (name, value) in &values {
        if matches!(*name, "last_insert_id" | "identity") {
            caller.frame.state.last_insert_id.store(value.as_u64(), std::sync::atomic::Ordering::Relaxed);
        }
    }
    caller.frame.state.variables.write().set(values);
    // Enabling autocommit commits the open transaction.
    if !old_settings.autocommit && caller.frame.settings().autocommit {
        transaction::commit_open_txn(caller).await?;
    }
    Ok(())
}

fn system_change(
    caller: &Caller<'_>,
    scope: Option<VarScope>,
    name: &str,
    value: Option<Datum>,
) -> Result<VariableChange> {
    let variable = lookup(name)?;
    if variable.read_only {
        return Err(Error::IncorrectVariableScope { name: variable.name.to_owned(), scope: "read only" });
    }
    let global = matches!(scope, Some(VarScope::Global | VarScope::Persist | VarScope::PersistOnly));
    match (global, variable.scopes) {
        (true, Scopes::Session) => return Err(Error::SessionVariable { name: variable.name.to_owned() }),
        (false, Scopes::Global) => return Err(Error::GlobalVariable { name: variable.name.to_owned() }),
        _ => {}
    }
    if let Some(scope) = scope.filter(|_| global) {
        return globals::global_assignment(caller, scope, variable, value).map(VariableChange::Global);
    }
    if variable.name == "max_allowed_packet" && are_account_limits_enabled() {
        return Err(Error::ReadOnlySessionVariable { name: variable.name });
    }
    privileges::check_session_variable(caller.frame, variable.name)?;
    let value = match value {
        Some(datum) => {
            warn_if_deprecated(caller, variable, &datum);
            variable_value(caller, variable, false, &datum)?
        }
        None => {
            caller.frame.state.variables.read().default_value(variable, &caller.frame.instance().globals())
        }
    };
    match variable.name {
        // Enabling autocommit would commit.
        "autocommit" if value.is_on() && !caller.frame.settings().autocommit => caller.txn.check_no_xa()?,
        "sql_log_bin" if caller.frame.invocation.is_some() => return Err(Error::SqlLogBinInStoredFunction),
        "sql_log_bin" if caller.txn.xa.is_some() || caller.txn.is_in_transaction() => {
            return Err(Error::SqlLogBinInTransaction);
        }
        "xa_detach_on_prepare" | "session_track_gtids"
            if caller.txn.xa.is_some() || caller.txn.is_in_transaction() =>
        {
            return Err(Error::VariableNotSettableInTransaction { name: variable.name.to_owned() });
        }
        _ => {}
    }
    Ok(VariableChange::Session(with_dependents(variable.name, value)))
}

/// Warns about deprecated values and variables.
pub(super) fn warn_if_deprecated(caller: &Caller<'_>, variable: &'static Variable, value: &Datum) {
    let word = value.as_str().unwrap_or_default().to_ascii_lowercase();
    let warning = match variable.kind {
        VariableKind::Charset | VariableKind::CharsetOrNull => warnings::charset_warning(&word),
        VariableKind::Collation => warnings::collation_warning(&word),
        _ => None,
    };
    if let Some(Warning { code, message, .. }) = warning {
        caller.frame.warnings.push(WarningLevel::Warning, code, message);
    }
    match variable.name {
        "sql_mode" => {
            let mode = SqlMode::parse(&word).unwrap_or_default();
            let companions = SqlMode(
                SqlMode::NO_ZERO_DATE.0 | SqlMode::NO_ZERO_IN_DATE.0 | SqlMode::ERROR_FOR_DIVISION_BY_ZERO.0,
            );
            let expected = if mode.is_strict() { companions.0 } else { 0 };
            if mode.0 & companions.0 != expected {
                caller.frame.warnings.warn(&Error::SqlModeMerged);
            }
            if mode.contains(SqlMode::PAD_CHAR_TO_FULL_LENGTH) {
                caller.frame.warnings.warn(&Error::DeprecatedSqlMode);
            }
        }
        name @ ("character_set_database" | "collation_database" | "default_collation_for_utf8mb4") => {
            caller.frame.warnings.warn(&Error::DeprecatedSysvarUpdate { name: name.to_owned() });
        }
        "max_length_for_sort_data" => {
            caller.frame.warnings.warn(&Error::DeprecatedMaxLengthForSortData);
        }
        name @ "explicit_defaults_for_timestamp" if matches!(value, Datum::Int(0)) || word == "off" => {
            caller.frame.warnings.warn(&Error::DeprecatedVariable { name: name.to_owned() });
        }
        _ => {}
    }
}

pub(crate) fn variable_value(
    caller: &Caller<'_>,
    variable: &'static Variable,
    global: bool,
    datum: &Datum,
) -> Result<VariableValue> {
    let current = if global {
        value_in(&caller.frame.instance().globals(), variable)
    } else {
        caller.frame.state.variables.read().get(variable)
    };
    let mut truncated = false;
    let mut value = coerce(variable, &current, datum, &mut truncated)?;
    // In a variable that has a ceiling, 0 stands for no limit.
    if !global
        && let Some(share) = caller.frame.state.connection.share()
        && let Some(ceiling) = share.ceiling(variable.name, caller.frame.instance())
        && !(1..=ceiling).contains(&value.as_u64())
    {
        value = coerce(variable, &current, &Datum::UInt(ceiling), &mut truncated)?;
        truncated = true;
    }
    if truncated {
        let value_text = match datum {
            Datum::Int(number) => number.to_string(),
            Datum::UInt(number) => number.to_string(),
            other => format!("{other:?}"),
        };
        caller.frame.warnings.warn(&Error::TruncatedWrongValue { kind: variable.name, value: value_text });
    }
    Ok(value)
}

fn character_set_change(caller: &Caller<'_>, charset: Option<&str>) -> Result<VariableChange> {
    let charset = charset.map_or(Ok(Charset::Utf8mb4), Charset::from_name)?;
    check_client_charset(charset)?;
    let variables = caller.frame.state.variables.read();
    Ok(VariableChange::Session(vec![
        ("character_set_client", VariableValue::text(charset.name())),
        ("character_set_results", VariableValue::text(charset.name())),
        ("character_set_connection", variables.get_by_name("character_set_database")),
        ("collation_connection", variables.get_by_name("collation_database")),
    ]))
}

/// Runs `SET [GLOBAL | SESSION] TRANSACTION …`.
pub(crate) async fn set_transaction(
    caller: &mut Caller<'_>,
    statement: &SetTransaction,
    ctx: &StatementContext,
) -> Result<()> {
    let mut values = Vec::new();
    if let Some(isolation) = statement.isolation {
        values.extend(with_dependents("transaction_isolation", VariableValue::text(isolation.name())));
    }
    if let Some(read_only) = statement.read_only {
        values.extend(with_dependents("transaction_read_only", VariableValue::Bool(read_only)));
    }
    match statement.scope {
        None => {
            if caller.txn.open.as_ref().is_some_and(|open| open.is_explicit()) {
                return Err(Error::TransactionInProgress);
            }
            let (isolation, read_only) = caller.txn.next;
            caller.txn.next =
                (statement.isolation.map(isolation_of).or(isolation), statement.read_only.or(read_only));
        }
        Some(VarScope::Session) => caller.frame.state.variables.write().set(values),
        Some(scope) => {
            let assignment = |(name, value): (&str, VariableValue)| {
                globals::global_assignment(caller, scope, lookup(name)?, Some(value.datum().0))
            };
            let assignments = values.into_iter().map(assignment).collect::<Result<_>>()?;
            Box::pin(globals::set_globals(caller, assignments, ctx)).await?;
        }
    }
    Ok(())
}

/// Checks that the account has the privileges for the values that a restored session has assigned.
pub(crate) fn check_assigned_variables(frame: &Frame) -> Result<()> {
    let variables = frame.state.variables.read().clone();
    for (name, value) in variables.assigned() {
        // USE assigns this one.
        if name != "character_set_database" {
            privileges::check_session_variable(frame, name)?;
        }
        if stopwords::VARIABLES.contains(&name) {
            check_stopword_privilege(value.as_str(), &frame.identity.security_context())?;
        }
    }
    Ok(())
}

/// An index reveals the words of its stopword table, so the account must be allowed to read them.
fn check_stopword_privilege(name: &str, access: &SecurityContext) -> Result<()> {
    match name.split_once('/') {
        Some((database, table)) => access.check_table(rutile_auth::Privileges::SELECT, database, table),
        None => Ok(()),
    }
}

/// Checks the value of a variable that names a stopword table.
fn check_stopword_table(variable: &str, value: Option<&Datum>, ctx: &StatementContext) -> Result<()> {
    let variable = stopwords::VARIABLES.into_iter().find(|known| known.eq_ignore_ascii_case(variable));
    let Some(variable) = variable else { return Ok(()) };
    let Some(name) = value.and_then(Datum::as_bytes) else { return Ok(()) };
    let name = String::from_utf8_lossy(name);
    check_stopword_privilege(&name, &ctx.environment.security_context())?;
    match stopwords::find_table(&name, ctx) {
        Some(_) => Ok(()),
        None => Err(Error::WrongValueForVariable { name: variable.to_owned(), value: name.into_owned() }),
    }
}

/// Evaluates simple literals without the binder. Most SET statements that clients send on connect use only
/// these.
fn simple_literal(literal: &Literal, collation: Collation) -> Option<(Datum, FieldType)> {
    match literal {
        Literal::Null => Some((Datum::Null, FieldType::null())),
        Literal::Bool(value) => Some((Datum::bool(*value), FieldType::bigint())),
        Literal::Int(value) => Some(match i64::try_from(*value) {
            Ok(value) => (Datum::Int(value), FieldType::bigint()),
            Err(_) => (Datum::UInt(*value), FieldType::bigint_unsigned()),
        }),
        Literal::Str { value, charset: None } => {
            let text = std::str::from_utf8(value).ok()?;
            Some((Datum::from(text), FieldType::varchar(text.chars().count() as u32, collation)))
        }
        _ => None,
    }
}

fn names_change(charset: Option<&str>, collate: Option<&str>, utf8mb4: Collation) -> Result<VariableChange> {
    let charset = charset.map_or(Ok(Charset::Utf8mb4), Charset::from_name)?;
    let collation = match collate {
        None => charset.default_collation_with(utf8mb4),
        Some(name) => {
            let collation = Collation::from_name(name)?;
            if collation.charset() != charset {
                let charset = charset.name().to_owned();
                return Err(Error::CollationCharsetMismatch {
                    collation: collation.name().to_owned(),
                    charset,
                });
            }
            collation
        }
    };
    check_client_charset(charset)?;
    Ok(VariableChange::Session(vec![
        ("character_set_client", VariableValue::text(charset.name())),
        ("character_set_connection", VariableValue::text(charset.name())),
        ("character_set_results", VariableValue::text(charset.name())),
        ("collation_connection", VariableValue::text(collation.name())),
    ]))
}

/// Maps a SQL isolation level to the implemented one. READ UNCOMMITTED behaves as READ COMMITTED.
pub(crate) fn isolation_of(isolation: ast::IsolationLevelName) -> IsolationLevel {
    match isolation {
        ast::IsolationLevelName::ReadUncommitted | ast::IsolationLevelName::ReadCommitted => {
            IsolationLevel::ReadCommitted
        }
        ast::IsolationLevelName::RepeatableRead => IsolationLevel::RepeatableRead,
        ast::IsolationLevelName::Serializable => IsolationLevel::Serializable,
    }
}

/// The variables of MySQL and MariaDB that `SET_VAR` may set.
const HINTABLE: &[&str] = &[
    "auto_increment_increment",
    "auto_increment_offset",
    "big_tables",
    "bulk_insert_buffer_size",
    "cte_max_recursion_depth",
    "default_table_encryption",
    "default_tmp_storage_engine",
    "div_precision_increment",
    "end_markers_in_json",
    "eq_range_index_dive_limit",
    "foreign_key_checks",
    "group_concat_max_len",
    "insert_id",
    "internal_tmp_mem_storage_engine",
    "join_buffer_size",
    "lock_wait_timeout",
    "max_error_count",
    "max_execution_time",
    "max_heap_table_size",
    "max_join_size",
    "max_length_for_sort_data",
    "max_points_in_geometry",
    "max_seeks_for_key",
    "max_sort_length",
    "mhnsw_ef_search",
    "optimizer_prune_level",
    "optimizer_search_depth",
    "optimizer_switch",
    "range_alloc_block_size",
    "range_optimizer_max_mem_size",
    "read_buffer_size",
    "read_rnd_buffer_size",
    "select_into_buffer_size",
    "sort_buffer_size",
    "sql_auto_is_null",
    "sql_big_selects",
    "sql_buffer_result",
    "sql_mode",
    "sql_require_primary_key",
    "sql_safe_updates",
    "sql_select_limit",
    "time_zone",
    "timestamp",
    "tmp_table_size",
    "unique_checks",
    "updatable_views_with_limit",
    "use_secondary_engine",
    "windowing_use_high_precision",
];

/// Applies the hints until the statement ends. A variable that cannot be set raises a
/// warning.
pub(crate) fn apply_set_var_hints(caller: &mut Caller<'_>, set_vars: &[SetVar]) {
    let mut values = Vec::with_capacity(set_vars.len());
    for SetVar { name, value } in set_vars.iter().filter(|set| set.resource_group().is_none()) {
        let variable = match lookup(name) {
            Ok(variable) => variable,
            Err(_) => {
                let warning = Error::UnresolvedSetVarName { name: name.to_string() };
                caller.frame.warnings.warn(&warning);
                continue;
            }
        };
        // Rutile's own variables can be set too.
        if !HINTABLE.contains(&variable.name) && !variable.name.starts_with("rutile_") {
            let warning = Error::NotHintUpdatableVariable { name: variable.name.to_owned() };
            caller.frame.warnings.warn(&warning);
            continue;
        }
        let value = match value {
            Literal::Int(number) => i64::try_from(*number).map_or(Datum::UInt(*number), Datum::Int),
            Literal::Decimal(text) => Decimal::parse(text).map_or(Datum::Null, Datum::Decimal),
            Literal::Float(text) => text.parse().map_or(Datum::Null, Datum::Double),
            Literal::Str { value, .. } => Datum::from(String::from_utf8_lossy(value).into_owned()),
            _ => Datum::Null,
        };
        match privileges::check_session_variable(caller.frame, variable.name)
            .and_then(|()| variable_value(caller, variable, false, &value))
        {
            Ok(value) => values.push((variable.name, value)),
            Err(error) => caller.frame.warnings.warn(&error),
        }
    }
    if !values.is_empty() {
        let mut variables = caller.frame.state.variables.write();
        caller.frame.statement.saved_variables.get_or_insert_with(|| Box::new(variables.clone()));
        variables.set(values);
    }
}

/// Runs USE.
///
/// # Errors
///
/// Fails with `DbAccessDenied` if the account has no access to the database, or with `BadDb` if it does
/// not exist.
pub(crate) fn use_database(frame: &mut Frame, name: &str) -> Result<()> {
    let access = frame.identity.security_context();
    if !access.can_use_database(name) {
        return Err(access.denied_database(name));
    }
    let schema = frame.instance().catalog.snapshot();
    let entry = schema.database(name).ok_or_else(|| Error::BadDb { db: schema.name_case().stored(name) })?;
    let collation = entry.info.collation;
    frame.set_database(Some(entry.info.name.clone()));
    frame.state.variables.write().set([
        ("character_set_database", VariableValue::text(collation.charset().name())),
        ("collation_database", VariableValue::text(collation.name())),
    ]);
    let mut changes = frame.state.changes.lock();
    changes.database = Some(name.to_owned());
    changes.has_changed = true;
    Ok(())
}
