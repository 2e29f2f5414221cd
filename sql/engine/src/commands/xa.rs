//! XA statements, with MySQL's states and errors. `crate::xa` makes prepared branches durable.

use std::sync::Arc;

use rutile_auth::GlobalPrivilege as Global;
use rutile_catalog::meta::binlog::mark_unlogged;
use rutile_catalog::service::commit_gate::SchemaGate;
use rutile_error::{Error, Result, WarningLevel};
use rutile_executor::context::StatementContext;
use rutile_parser::ast::{AccountLimit, Xa, XaStartOption, Xid};
use rutile_schema::system_schema::text;
use rutile_types::{Collation, Datum, FieldType};

use super::{Caller, QueryResult, transaction};
use crate::show::ShowResult;
use crate::transaction::OpenTransaction;
use crate::transaction::xa::{XaBranch, XaState};
use crate::xa::AttachedBranch;

/// The error for a statement that needs a branch when the session has none.
const NO_BRANCH: Error = Error::XaWrongState { state: "NON-EXISTING" };
/// Lengths of the columns of XA RECOVER.
const NUMBER_LENGTH: u32 = 12;
const DATA_LENGTH: u32 = 258;

/// Runs an XA statement.
pub(crate) async fn xa(caller: &mut Caller<'_>, xa: &Xa, ctx: &Arc<StatementContext>) -> Result<QueryResult> {
    let result = match xa {
        Xa::Start { xid, option: None } => xa_start(caller, xid).await,
        Xa::Start { xid, option: Some(XaStartOption::Resume) } => xa_resume(caller, xid),
        Xa::Start { option: Some(XaStartOption::Join), .. } | Xa::End { suspend: true, .. } => {
            Err(Error::XaInvalidArguments)
        }
        Xa::End { xid, suspend: false } => xa_end(caller, xid),
        Xa::Prepare(xid) => xa_prepare(caller, xid).await,
        Xa::Commit { xid, one_phase } => xa_commit(caller, xid, *one_phase, ctx).await,
        Xa::Rollback(xid) => xa_rollback(caller, xid, ctx).await,
        Xa::Recover { convert_xid } => return xa_recover(caller, *convert_xid, ctx).await,
    };
    caller.txn.is_undetermined |= result == Err(Error::ResultUndetermined);
    result.map(|()| QueryResult::Ok(caller.ok()))
}

async fn xa_start(caller: &mut Caller<'_>, xid: &Xid) -> Result<()> {
    caller.txn.check_no_xa()?;
    if caller.txn.is_in_transaction() || caller.txn.locked_tables.is_some() {
        return Err(Error::XaOutside);
    }
    let claim = caller.frame.instance().xa.start(xid).await?;
    let settings = caller.frame.settings();
    let (isolation, read_only) = match caller.txn.open.take() {
        Some(unused) => (Some(unused.isolation()), Some(unused.is_read_only())),
        None => std::mem::take(&mut caller.txn.next),
    };
    let isolation = isolation.unwrap_or(settings.isolation);
    let read_only = read_only.unwrap_or(settings.read_only);
    // A branch is always pessimistic, because its commit must not fail after XA PREPARE.
    caller.txn.open =
        Some(OpenTransaction::new(false, isolation, read_only, true).read_from(settings.read_from));
    let detaches = caller.frame.state.variables.read().get_by_name("xa_detach_on_prepare").is_on();
    caller.txn.xa = Some(XaBranch { xid: xid.clone(), state: XaState::Active, detaches, _claim: claim });
    Ok(())
}

fn xa_resume(caller: &mut Caller<'_>, xid: &Xid) -> Result<()> {
    let idle = caller.txn.xa.as_mut().filter(|branch| matches!(branch.state, XaState::Idle));
    let branch = idle.ok_or(Error::XaInvalidArguments)?;
    if branch.xid != *xid {
        return Err(Error::XaUnknownXid);
    }
    branch.state = XaState::Active;
    Ok(())
}

fn xa_end(caller: &mut Caller<'_>, xid: &Xid) -> Result<()> {
    let branch = caller.txn.xa.as_mut().ok_or(NO_BRANCH)?;
    match branch.state {
        XaState::Idle | XaState::Prepared(_) => return Err(branch.wrong_state()),
        _ if branch.xid != *xid => return Err(Error::XaUnknownXid),
        XaState::RollbackOnly => return Err(Error::XaDeadlock),
        XaState::Active => branch.state = XaState::Idle,
    }
    Ok(())
}

async fn xa_prepare(caller: &mut Caller<'_>, xid: &Xid) -> Result<()> {
    let branch = caller.txn.xa.as_ref().ok_or(NO_BRANCH)?;
    if !matches!(branch.state, XaState::Idle) {
        return Err(branch.wrong_state());
    }
    if branch.xid != *xid {
        return Err(Error::XaUnknownXid);
    }
    caller.frame.instance().xa.check_supported()?;
    let _lock =
        caller.frame.lock_commit(caller.txn.open.as_ref().and_then(OpenTransaction::definitions)).await?;
    if let Some(txn) = caller.txn.open.as_ref().and_then(OpenTransaction::started_transaction) {
        caller.frame.identity.check_commit_writable(txn)?;
    }
    if let Some(txn) = caller.txn.open.as_ref().and_then(OpenTransaction::started_transaction)
        && caller.frame.skips_binlog()
    {
        mark_unlogged(txn).await?;
    }
    let (branch, open) = caller.txn.xa.take().zip(caller.txn.open.take()).ok_or(NO_BRANCH)?;
    let timeout_ms =
        caller.frame.state.connection.share().and_then(|share| share.limit(AccountLimit::PreparedXaTimeout));
    // `open` keeps the metadata locks until the stored branch has taken them over.
    let result = caller
        .frame
        .instance()
        .xa
        .prepare(
            xid,
            open.branch_work(&caller.frame.instance().catalog, &caller.frame.state.connection.leased_locks),
            timeout_ms,
        )
        .await;
    if let Some(txn) = open.started_transaction().filter(|_| result.is_ok()) {
        caller.frame.state.connection.record_commit(txn, true);
    }
    match result {
        Ok(_) if branch.detaches => {}
        Ok(prepared) => {
            caller.txn.xa = Some(XaBranch { state: XaState::Prepared(Box::new(prepared)), ..branch })
        }
        Err(error) => {
            if let Err(error) = open.rollback().await {
                tracing::debug!(%error, "failed to roll back after XA PREPARE failed");
            }
            return Err(rolled_back(caller, error));
        }
    }
    Ok(())
}

/// Tells the transaction manager that a conflict has rolled the branch back. The cause becomes a warning.
fn rolled_back(caller: &Caller<'_>, error: Error) -> Error {
    if error.code() != Error::Deadlock.code()
        && !matches!(error, Error::WriteConflict { .. } | Error::SchemaChanged)
    {
        return error;
    }
    caller.frame.warnings.add(WarningLevel::Error, &error);
    Error::XaRolledBack
}

async fn xa_commit(
    caller: &mut Caller<'_>,
    xid: &Xid,
    one_phase: bool,
    ctx: &StatementContext,
) -> Result<()> {
    let Some(branch) = own_branch(caller, xid)? else {
        let prepared = caller.frame.instance().xa.attach(xid).await?;
        return decide(caller, prepared, true, ctx).await;
    };
    match branch.state {
        XaState::Idle if one_phase => {
            drop(branch);
            let committed = transaction::commit_open_txn(caller).await;
            committed.map_err(|error| rolled_back(caller, error))
        }
        XaState::Prepared(prepared) if !one_phase => decide(caller, *prepared, true, ctx).await,
        XaState::RollbackOnly => Err(Error::XaDeadlock),
        _ => Err(caller.txn.xa.insert(branch).wrong_state()),
    }
}

async fn xa_rollback(caller: &mut Caller<'_>, xid: &Xid, ctx: &StatementContext) -> Result<()> {
    let Some(branch) = own_branch(caller, xid)? else {
        let prepared = caller.frame.instance().xa.attach(xid).await?;
        return decide(caller, prepared, false, ctx).await;
    };
    match branch.state {
        XaState::Active => Err(caller.txn.xa.insert(branch).wrong_state()),
        XaState::Prepared(prepared) => decide(caller, *prepared, false, ctx).await,
        XaState::Idle | XaState::RollbackOnly => {
            transaction::warn_temporary_tables_not_rolled_back(caller);
            caller.txn.rollback().await
        }
    }
}

/// Takes the session's branch if it has this XID. Returns `None` if the session is free to finish a detached
/// branch.
fn own_branch(caller: &mut Caller<'_>, xid: &Xid) -> Result<Option<XaBranch>> {
    match &caller.txn.xa {
        Some(branch) if branch.xid != *xid => Err(branch.wrong_state()),
        None if caller.txn.is_in_transaction() => Err(NO_BRANCH),
        _ => Ok(caller.txn.xa.take()),
    }
}

async fn decide(
    caller: &Caller<'_>,
    mut prepared: AttachedBranch,
    commit: bool,
    ctx: &StatementContext,
) -> Result<()> {
    let catalog = &caller.frame.instance().catalog;
    let xa = &caller.frame.instance().xa;
    loop {
        let expirations = catalog.membership().lease().expirations;
        let _lock = caller.frame.lock_commit(None).await?;
        let mut gate = None;
        if commit && prepared.has_writes() {
            caller.frame.identity.check_writable()?;
            gate = Some(SchemaGate::new(
                catalog,
                expirations,
                &caller.frame.state.connection.leased_locks,
                None,
                None,
            ));
        }
        match xa.decide(&mut prepared, commit, gate).await {
            Ok(()) => return xa.carry_out(prepared, &ctx.cancel).await,
            // The lease has lapsed, so the commit lock may have been lost and the cluster made read-only.
            Err(Error::SchemaChanged) if catalog.membership().lease().expirations != expirations => {}
            Err(Error::SchemaChanged) => return Err(Error::XaRetry),
            Err(error) => return Err(error),
        }
    }
}

async fn xa_recover(
    caller: &mut Caller<'_>,
    convert_xid: bool,
    ctx: &Arc<StatementContext>,
) -> Result<QueryResult> {
    if let Err(denied) = caller.frame.identity.security_context().check_global(&[Global::XA_RECOVER_ADMIN]) {
        caller.frame.warnings.add(WarningLevel::Error, &denied);
        return Err(Error::XaBranchError);
    }
    let xids = caller.frame.instance().xa.list().await?;
    let data = |xid: &Xid| match [&xid.gtrid[..], &xid.bqual].concat() {
        bytes if convert_xid => format!("0x{}", hex::encode_upper(bytes)).into_bytes(),
        bytes => bytes,
    };
    // MySQL sends any bytes in a text column. Here, the column is binary if they are not valid text.
    let is_text = xids.iter().all(|xid| std::str::from_utf8(&data(xid)).is_ok());
    let row = |xid: &Xid| {
        let data = match String::from_utf8(data(xid)) {
            Ok(text) if is_text => Datum::String(text),
            Ok(text) => Datum::Bytes(text.into_bytes()),
            Err(error) => Datum::Bytes(error.into_bytes()),
        };
        let length = |part: &[u8]| Datum::Int(part.len() as i64);
        vec![Datum::Int(xid.format_id), length(&xid.gtrid), length(&xid.bqual), data]
    };
    let number = |title| (title, FieldType::bigint().with_flen(NUMBER_LENGTH));
    let data_type =
        if is_text { text(DATA_LENGTH) } else { FieldType::varchar(DATA_LENGTH, Collation::Binary) };
    let columns = [number("formatID"), number("gtrid_length"), number("bqual_length"), ("data", data_type)];
    let result = ShowResult::new(columns, Vec::new()).with_rows(xids.iter().map(row).collect());
    Ok(caller.output_to_result(result.output()?, Arc::clone(ctx)))
}
