//! User-level lock functions: GET_LOCK(), RELEASE_LOCK() and related ones. This module validates names and
//! maps results; the session holds the locks (see `NamedLocks`).

use std::time::Duration;

use rutile_error::{Error, Result};
use rutile_types::Datum;

use crate::context::NamedLocks;
use crate::expr::{CallContext, ScalarFn, ScalarFunction, SideEffect};
use crate::func::registry::{Arg, FunctionEntry, ret};
use crate::func::string::{int, text};

const NAME_CHARS_MAX: usize = 64;

const fn locking(name: &'static str, scalar: ScalarFn) -> ScalarFunction {
    ScalarFunction::with_nulls(name, scalar).side_effect(SideEffect::Locks)
}

const fn blocking(name: &'static str, scalar: ScalarFn) -> ScalarFunction {
    ScalarFunction::with_nulls(name, scalar).side_effect(SideEffect::Blocks)
}

pub(crate) const ENTRIES: &[FunctionEntry] = &[
    FunctionEntry::fixed(locking("get_lock", get), 2, 2, &[Arg::Str, Arg::Int], ret::int),
    FunctionEntry::fixed(locking("release_lock", release), 1, 1, &[Arg::Str], ret::int),
    FunctionEntry::fixed(locking("release_all_locks", release_all), 0, 0, &[], ret::uint),
    FunctionEntry::fixed(blocking("is_free_lock", is_free), 1, 1, &[Arg::Str], ret::int),
    FunctionEntry::fixed(blocking("is_used_lock", holder), 1, 1, &[Arg::Str], ret::uint),
];

fn locks<'a>(scope: &CallContext<'a>) -> Result<&'a dyn NamedLocks> {
    let unknown = || Error::DoesNotExist { kind: "FUNCTION", name: "GET_LOCK".to_owned() };
    scope.ctx.named_locks.as_deref().ok_or_else(unknown)
}

/// Validates a lock name and converts it to lower case, because names are case-insensitive.
fn name(arg: &Datum) -> Result<String> {
    if arg.is_null() {
        return Err(Error::WrongLockName { name: "NULL".to_owned() });
    }
    let name = text(arg);
    match name.chars().count() {
        0 => Err(Error::WrongLockName { name: String::new() }),
        length if length > NAME_CHARS_MAX => Err(Error::TooLongLockName { name: name.to_owned() }),
        _ => Ok(name.to_lowercase()),
    }
}

/// GET_LOCK: returns 1 if the lock was acquired, 0 on timeout and NULL if the statement was killed.
fn get(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let name = name(&args[0])?;
    let seconds = if args[1].is_null() { 0 } else { int(&args[1]) };
    let wait = u64::try_from(seconds).ok().map(Duration::from_secs);
    let _stage = scope.ctx.stage.enter("User lock");
    let acquired = locks(scope)?.acquire(&name, wait, &scope.ctx.killed)?;
    Ok(acquired.map_or(Datum::Null, |is_acquired| Datum::Int(is_acquired.into())))
}

fn release(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let released = locks(scope)?.release(&name(&args[0])?)?;
    Ok(released.map_or(Datum::Null, |released| Datum::Int(released.into())))
}

fn release_all(scope: &CallContext<'_>, _: &[Datum]) -> Result<Datum> {
    Ok(Datum::UInt(locks(scope)?.release_all()?))
}

fn is_free(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let holder = locks(scope)?.holder(&name(&args[0])?)?;
    Ok(Datum::Int(holder.is_none().into()))
}

fn holder(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let holder = locks(scope)?.holder(&name(&args[0])?)?;
    Ok(holder.map_or(Datum::Null, Datum::UInt))
}
