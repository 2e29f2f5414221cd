//! `information_schema.RUTILE_ENCRYPTION_STATUS`: the master key of each store and PD member.

use rutile_auth::GlobalPrivilege as Global;
use rutile_catalog::encryption::{self, Answer};
use rutile_error::Result;
use rutile_types::Datum;

use super::{Row, opt_string, string, yes_no};
use crate::context::StatementContext;

/// Returns the rows of `RUTILE_ENCRYPTION_STATUS`. It is empty on TiKV, and for an account that may not see
/// it.
///
/// # Errors
///
/// Fails if PD has no leader.
pub async fn status(ctx: &StatementContext) -> Result<Vec<Row>> {
    let is_allowed = ctx.environment.security_context().has_any_global(&[
        Global::PROCESS,
        Global::SUPER,
        Global::ENCRYPTION_KEY_ADMIN,
    ]);
    if !is_allowed || ctx.client.is_on_tikv() {
        return Ok(Vec::new());
    }
    let row = |Answer { role, address, result }: Answer<String>| match result {
        Ok(id) => vec![string(role), string(address), yes_no(id.is_some()), opt_string(id), Datum::Null],
        Err(reason) => vec![string(role), string(address), Datum::Null, Datum::Null, string(reason)],
    };
    Ok(encryption::master_key_ids(&ctx.client).await?.into_iter().map(row).collect())
}
