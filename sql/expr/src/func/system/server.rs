//! Functions that need server facilities (see `ServerContext`), and the names that MySQL reserves for its
//! data dictionary views.

use rutile_error::{Error, Result};
use rutile_types::Datum;

use crate::context::{EvalContext, ServerContext};
use crate::expr::{CallContext, Expr, ScalarFn, ScalarFunction, Volatility};
use crate::func::registry::{Arg, FunctionEntry, ret};
use crate::func::string::{int, text};

const fn volatile(name: &'static str, scalar: ScalarFn) -> ScalarFunction {
    ScalarFunction::strict(name, scalar).volatility(Volatility::Volatile)
}

const fn internal(name: &'static str) -> FunctionEntry {
    FunctionEntry::custom(
        ScalarFunction::strict(name, |_, _| Ok(Datum::Null)),
        0,
        usize::MAX,
        reject_internal,
    )
}

pub(crate) const ENTRIES: &[FunctionEntry] = &[
    FunctionEntry::fixed(volatile("load_file", load_file), 1, 1, &[Arg::Str], ret::binary),
    FunctionEntry::fixed(volatile("ps_thread_id", thread_id), 1, 1, &[Arg::Int], ret::uint),
    FunctionEntry::fixed(volatile("ps_current_thread_id", current_thread_id), 0, 0, &[], ret::uint),
    FunctionEntry::fixed(volatile("statement_digest", digest), 1, 1, &[Arg::Str], ret::text),
    FunctionEntry::fixed(volatile("statement_digest_text", digest_text), 1, 1, &[Arg::Str], ret::text),
    FunctionEntry::fixed(volatile("roles_graphml", roles_graph), 0, 0, &[], ret::system_text),
    FunctionEntry::fixed(ScalarFunction::strict("icu_version", icu_version), 0, 0, &[], ret::system_text),
    FunctionEntry::fixed(
        ScalarFunction::strict("validate_password_strength", password_strength),
        1,
        1,
        &[Arg::Str],
        ret::int,
    ),
    internal("can_access_column"),
    internal("can_access_database"),
    internal("can_access_table"),
    internal("can_access_user"),
    internal("can_access_view"),
    internal("get_dd_column_privileges"),
    internal("get_dd_create_options"),
    internal("get_dd_index_sub_part_length"),
    internal("internal_auto_increment"),
    internal("internal_avg_row_length"),
    internal("internal_check_time"),
    internal("internal_checksum"),
    internal("internal_data_free"),
    internal("internal_data_length"),
    internal("internal_dd_char_length"),
    internal("internal_get_comment_or_error"),
    internal("internal_get_enabled_role_json"),
    internal("internal_get_hostname"),
    internal("internal_get_username"),
    internal("internal_get_view_warning_or_error"),
    internal("internal_index_column_cardinality"),
    internal("internal_index_length"),
    internal("internal_is_enabled_role"),
    internal("internal_is_mandatory_role"),
    internal("internal_keys_disabled"),
    internal("internal_max_data_length"),
    internal("internal_table_rows"),
    internal("internal_update_time"),
    internal("is_visible_dd_object"),
];

fn reject_internal(_: &EvalContext, entry: &'static FunctionEntry, _: Vec<Expr>) -> Result<Expr> {
    let name = entry.function.name.to_ascii_uppercase();
    Err(Error::NativeFunctionRejected { name })
}

fn server<'a>(scope: &CallContext<'a>) -> Result<&'a dyn ServerContext> {
    let unknown = || Error::internal(format!("{} requires a server context", scope.call.func.name));
    scope.ctx.server.as_deref().ok_or_else(unknown)
}

fn load_file(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(server(scope)?.read_file(text(&args[0]), scope.ctx.max_allowed_packet).into())
}

/// PS_THREAD_ID: thread ids are equal to connection ids.
fn thread_id(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let connection = u64::try_from(int(&args[0])).ok();
    let server = server(scope)?;
    Ok(connection.filter(|connection| server.is_connected(*connection)).into())
}

fn current_thread_id(scope: &CallContext<'_>, _: &[Datum]) -> Result<Datum> {
    Ok(Datum::UInt(scope.ctx.connection.connection_id))
}

fn digest_text(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(Datum::String(server(scope)?.digest(text(&args[0]))?.1))
}

fn digest(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(Datum::String(hex::encode(server(scope)?.digest(text(&args[0]))?.0)))
}

fn roles_graph(scope: &CallContext<'_>, _: &[Datum]) -> Result<Datum> {
    Ok(Datum::String(server(scope)?.roles_graph()))
}

/// Returns the ICU version whose regular expression syntax is supported.
fn icu_version(_: &CallContext<'_>, _: &[Datum]) -> Result<Datum> {
    Ok(Datum::from("78.3"))
}

/// Returns 0, as MySQL does without the `validate_password` component.
fn password_strength(_: &CallContext<'_>, _: &[Datum]) -> Result<Datum> {
    Ok(Datum::Int(0))
}
