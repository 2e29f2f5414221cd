//! CREATE, DROP and SET BINDING. Global bindings are part of the schema, so they reach every server and
//! changing them invalidates cached plans. Session bindings take precedence over global ones.

use std::sync::Arc;

use super::Caller;
use crate::instance::now_micros;
use rutile_error::{Error, Result};
use rutile_parser::ast::{BindingAction, BindingStatement};
use rutile_parser::text::hint_transfer::plain_digest;
use rutile_schema::model::binding::{Binding, Bindings};

pub(crate) async fn bind(caller: &mut Caller<'_>, bind: &BindingStatement) -> Result<()> {
    let options = caller.frame.settings().parse;
    let database = caller.frame.database.clone().unwrap_or_default();
    let target = match (&bind.digest, &bind.original, &bind.action) {
        (_, _, BindingAction::Create) => None,
        (Some(digest), ..) => {
            let hash = hex::decode(digest).ok().and_then(|bytes| <[u8; 32]>::try_from(bytes).ok());
            Some((hash.ok_or_else(|| Error::InvalidBindingDigest { digest: digest.to_string() })?, None))
        }
        (_, original, _) => {
            let original = original.as_deref().unwrap_or_default();
            Some((plain_digest(original, options), Some(database.as_str())))
        }
    };
    let created = match &bind.hinted {
        Some(hinted) if bind.action == BindingAction::Create => {
            let now_ms = now_micros() / 1000;
            Some(Binding::new(&database, bind.original.as_deref(), hinted, options, now_ms)?)
        }
        _ => None,
    };
    let change = |bindings: &mut Bindings| {
        if let Some(binding) = &created {
            bindings.put(options.name_case, binding.clone());
        }
        if let Some((digest, database)) = &target {
            let enabled = if let BindingAction::Enable(enabled) = bind.action { Some(enabled) } else { None };
            bindings.change(options.name_case, *database, digest, enabled);
        }
        Ok(())
    };
    if bind.global {
        let checked =
            |bindings: &mut Bindings| caller.frame.identity.check_writable().and_then(|()| change(bindings));
        return caller.frame.instance().catalog.change_bindings(checked).await;
    }
    let mut session_bindings = Bindings::clone(&caller.frame.state.bindings.read());
    change(&mut session_bindings)?;
    caller.frame.state.bindings_reservation.lock().resize(session_bindings.definition_bytes())?;
    *caller.frame.state.bindings.write() = Arc::new(session_bindings);
    Ok(())
}
