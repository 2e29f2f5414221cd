//! CREATE, ALTER and DROP PROCEDURE and FUNCTION, and the parts of a definition that all stored programs
//! share.

use std::sync::Arc;

use rutile_auth::{AccountName, AccountSet, Privileges};
use rutile_catalog::service::{Catalog, now_ms};
use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_parser::ast::{
    AccountRef, Characteristics, CreateRoutine, DataAccess, DataType, Function, Instruction, ObjectName,
    Operation, Parameter, Program, ProgramKind, SetItem, Statement, VariableKind,
};
use rutile_schema::model::program::{ParameterInfo, ProgramDetail, RoutineInfo};
use rutile_schema::model::{CatalogChange, DatabaseInfo, InfoSchema, ProgramKey, StoredProgram};
use rutile_schema::types;

use super::{job, view};
use crate::lookup::{database_name, writable_database};

const NAME_CHARS_MAX: usize = 64;
const COMMENT_CHARS_MAX: usize = 65_535;

/// Builds a definition with the session's settings and without a comment.
///
/// # Errors
///
/// Fails if the session may not name this definer.
pub(super) fn new_program(
    name: &str,
    definer: Option<&AccountRef>,
    body: &str,
    database: &DatabaseInfo,
    detail: ProgramDetail,
    ctx: &StatementContext,
) -> Result<StoredProgram> {
    let now = now_ms();
    Ok(StoredProgram {
        name: name.to_owned(),
        definer: resolve_definer(definer, ctx)?,
        body: body.to_owned(),
        comment: String::new(),
        sql_mode: ctx.parse_options.applied_to(ctx.eval.sql_mode).0,
        client_charset: view::client_charset(ctx)?,
        connection_collation: ctx.eval.connection_collation,
        database_collation: database.collation,
        utf8mb4_collation: ctx.eval.utf8mb4_collation,
        created_ms: now,
        altered_ms: now,
        detail,
    })
}

/// Returns the user and host of a DEFINER clause, with a note if the account does not exist.
///
/// # Errors
///
/// Fails if the session may not name this definer.
pub(super) fn resolve_definer(
    definer: Option<&AccountRef>,
    ctx: &StatementContext,
) -> Result<(String, String)> {
    let access = ctx.environment.security_context();
    let name = match definer {
        Some(definer) => crate::account_name::resolve(definer, &access.account, ctx.schema.accounts()),
        None => access.account.clone(),
    };
    check_definer(&name, ctx)?;
    if name != access.account && ctx.schema.accounts().resolve_definer(&name).is_none() {
        ctx.eval.note(&Error::NoSuchDefiner { user: name.user.clone(), host: name.host.clone() });
    }
    Ok((name.user, name.host))
}

/// Checks that the session may create an object with this definer.
///
/// # Errors
///
/// Fails if the session lacks a privilege for that.
pub(super) fn check_definer(name: &AccountName, ctx: &StatementContext) -> Result<()> {
    ctx.environment.security_context().check_definer(name, ctx.schema.accounts())
}

/// Checks that the session may alter or drop a program of its definer.
///
/// # Errors
///
/// Fails if the definer has the SYSTEM_USER privilege and the session does not.
pub(super) fn check_may_change(program: &StoredProgram, ctx: &StatementContext) -> Result<()> {
    let definer = ctx.schema.accounts().get(&AccountName::new(&program.definer.0, &program.definer.1));
    definer.map_or(Ok(()), |definer| ctx.environment.security_context().check_system_user(definer))
}

/// Checks the name of a stored program.
///
/// # Errors
///
/// Fails if the name is empty, ends with a space or is too long.
pub(super) fn check_name(name: &str) -> Result<()> {
    if name.is_empty() || name.ends_with(' ') {
        return Err(Error::WrongRoutineName { name: name.to_owned() });
    }
    if name.chars().count() > NAME_CHARS_MAX {
        return Err(Error::TooLongIdent { name: name.to_owned() });
    }
    Ok(())
}

/// Checks the names and the declared types of a body's variables.
///
/// # Errors
///
/// Fails if a name or a type is invalid or unsupported, or SET names neither a declared variable nor a system
/// variable.
pub(super) fn check_variable_types(
    body: &Program,
    database: &DatabaseInfo,
    ctx: &StatementContext,
) -> Result<()> {
    crate::definition::names::check_program(body)?;
    for fragment in &body.fragments {
        if let Statement::Set(items) = &*fragment.statement
            && let [SetItem::System { name, .. }] = &items[..]
            && let Err(error @ Error::UnknownVariable { .. }) = ctx.environment.variable(None, name)
        {
            return Err(error);
        }
    }
    let defaults = types::DefaultCollations::new(database.collation, &ctx.eval);
    body.variables.iter().try_for_each(|variable| match &variable.kind {
        VariableKind::Local(ty) => types::variable_type(ty, defaults).map(|_| ()),
        _ => Ok(()),
    })
}

/// Executes CREATE PROCEDURE or CREATE FUNCTION.
///
/// # Errors
///
/// Fails if the definition is invalid, the database is missing or the routine exists.
pub(super) async fn create(create: &CreateRoutine, ctx: &StatementContext, catalog: &Catalog) -> Result<()> {
    let database = database_name(&create.name, ctx)?;
    let name = &create.name.name;
    let kind = create.kind;
    check_name(name)?;
    let routine = Arc::new(build(create, &writable_database(&ctx.schema, &database, ctx)?.info, ctx)?);
    let access = ctx.environment.security_context();
    let lacks = |privilege: Privileges| access.check_routine(privilege, kind, &database, name).is_err();
    let grants =
        has_automatic_privileges(ctx) && (lacks(Privileges::EXECUTE) || lacks(Privileges::ALTER_ROUTINE));
    let created = catalog.change_and_sync(|schema| {
        let info = &writable_database(schema, &database, ctx)?.info;
        if schema.is_program_name_taken(&database, kind, name) {
            return Err(Error::RoutineExists { kind: kind.name(), name: name.clone() });
        }
        let mut changes = vec![CatalogChange::PutProgram(info.id, Arc::clone(&routine))];
        if grants {
            changes.extend(account_changes(schema, |accounts| {
                accounts.grant_to_creator(&access.account, kind, &info.name, name);
            }));
        }
        Ok(job::with_history(changes, &job_kind("create", kind), (&database, name), schema, ctx, catalog))
    });
    match created.await {
        Err(error @ Error::RoutineExists { .. }) if create.if_not_exists => ctx.eval.note(&error),
        result => result?,
    }
    if kind == ProgramKind::Function && Function::is_native(name) {
        ctx.eval.note(&Error::NativeFunctionNameCollision { name: name.clone() });
    }
    Ok(())
}

fn build(create: &CreateRoutine, database: &DatabaseInfo, ctx: &StatementContext) -> Result<StoredProgram> {
    let name = &create.name.name;
    let body = &create.body.program;
    let defaults = types::DefaultCollations::new(database.collation, &ctx.eval);
    let field_type = |ty: &DataType| types::variable_type(ty, defaults);
    let parameter = |parameter: &Parameter| {
        field_type(&parameter.ty).map(|ty| ParameterInfo {
            name: parameter.name.clone(),
            mode: parameter.mode,
            ty,
        })
    };
    let detail = ProgramDetail::Routine(RoutineInfo {
        parameters: create.parameters.iter().map(parameter).collect::<Result<_>>()?,
        parameter_text: create.parameter_text.clone(),
        returns: create.returns.as_ref().map(field_type).transpose()?,
        deterministic: false,
        data_access: DataAccess::ContainsSql,
        by_invoker: false,
    });
    check_variable_types(body, database, ctx)?;
    let is_return = |instruction: &Instruction| matches!(instruction.operation, Operation::Return { .. });
    if create.returns.is_some() && !body.instructions.iter().any(is_return) {
        return Err(Error::NoReturnInFunction { name: format!("{}.{name}", database.name) });
    }
    let mut routine = new_program(name, create.definer.as_ref(), &create.body.text, database, detail, ctx)?;
    set_characteristics(&mut routine, &create.characteristics)?;
    Ok(routine)
}

fn set_characteristics(program: &mut StoredProgram, new: &Characteristics) -> Result<()> {
    if let Some(comment) = &new.comment {
        if comment.chars().count() > COMMENT_CHARS_MAX {
            let comment = comment.chars().take(NAME_CHARS_MAX).collect();
            return Err(Error::TooLongRoutineComment { comment, max: COMMENT_CHARS_MAX });
        }
        program.comment.clone_from(comment);
    }
    if let ProgramDetail::Routine(routine) = &mut program.detail {
        routine.deterministic = new.deterministic.unwrap_or(routine.deterministic);
        routine.data_access = new.data_access.unwrap_or(routine.data_access);
        routine.by_invoker = new.by_invoker.unwrap_or(routine.by_invoker);
    }
    Ok(())
}

/// Executes ALTER PROCEDURE or ALTER FUNCTION.
///
/// # Errors
///
/// Fails if the routine does not exist or the comment is too long.
pub(super) async fn alter(
    kind: ProgramKind,
    name: &ObjectName,
    characteristics: &Characteristics,
    ctx: &StatementContext,
    catalog: &Catalog,
) -> Result<()> {
    let database = database_name(name, ctx)?;
    let name = &name.name;
    catalog
        .change_and_sync(|schema| {
            let (info, old) = find(schema, kind, &database, name, ctx)?;
            let mut routine = StoredProgram { altered_ms: now_ms(), ..old.clone() };
            set_characteristics(&mut routine, characteristics)?;
            let changes = vec![CatalogChange::PutProgram(info.id, Arc::new(routine))];
            Ok(job::with_history(changes, &job_kind("alter", kind), (&database, name), schema, ctx, catalog))
        })
        .await
}

/// Executes DROP PROCEDURE or DROP FUNCTION.
///
/// # Errors
///
/// Returns `DoesNotExist` without IF EXISTS.
pub(super) async fn drop(
    kind: ProgramKind,
    name: &ObjectName,
    if_exists: bool,
    ctx: &StatementContext,
    catalog: &Catalog,
) -> Result<()> {
    let database = database_name(name, ctx)?;
    let name = &name.name;
    let revokes = has_automatic_privileges(ctx);
    let dropped = catalog.change_and_sync(|schema| {
        let (info, routine) = find(schema, kind, &database, name, ctx)?;
        let mut changes = vec![CatalogChange::DropProgram(ProgramKey::new(info.id, kind, name))];
        if revokes {
            changes.extend(revoke(schema, &info.name, [routine]));
        }
        Ok(job::with_history(changes, &job_kind("drop", kind), (&database, name), schema, ctx, catalog))
    });
    match dropped.await {
        Err(error @ Error::DoesNotExist { .. }) if if_exists => ctx.eval.note(&error),
        result => result?,
    }
    Ok(())
}

/// Looks up a routine that the session is about to change.
fn find<'a>(
    schema: &'a InfoSchema,
    kind: ProgramKind,
    database: &str,
    name: &str,
    ctx: &StatementContext,
) -> Result<(&'a DatabaseInfo, &'a StoredProgram)> {
    check_name(name)?;
    let missing = || Error::DoesNotExist { kind: kind.name(), name: format!("{database}.{name}") };
    let (info, routine) = schema.program(database, kind, name).ok_or_else(missing)?;
    check_may_change(routine, ctx)?;
    Ok((&**info, &**routine))
}

/// Returns the changes that revoke all grants on these routines of a database.
pub(super) fn revoke<'a>(
    schema: &InfoSchema,
    database: &str,
    programs: impl IntoIterator<Item = &'a StoredProgram>,
) -> Vec<CatalogChange> {
    account_changes(schema, |accounts| {
        for routine in programs.into_iter().filter(|program| program.routine().is_some()) {
            accounts.revoke_on_routine(routine.kind(), database, &routine.name);
        }
    })
}

fn account_changes(schema: &InfoSchema, edit: impl FnOnce(&mut AccountSet)) -> Vec<CatalogChange> {
    let mut accounts = AccountSet::clone(schema.accounts());
    edit(&mut accounts);
    // The initial accounts stay unstored until one of them changes.
    if !schema.accounts().differs_from(&accounts) {
        return Vec::new();
    }
    schema.accounts().changes(&accounts).0.into_iter().map(CatalogChange::PutAccount).collect()
}

fn has_automatic_privileges(ctx: &StatementContext) -> bool {
    let value = ctx.environment.variable(None, "automatic_sp_privileges");
    !value.is_ok_and(|(value, _)| value.as_i64() == Some(0))
}

/// Returns the type of a statement in the job history, such as `drop function`.
fn job_kind(verb: &str, kind: ProgramKind) -> String {
    format!("{verb} {}", kind.name().to_lowercase())
}
