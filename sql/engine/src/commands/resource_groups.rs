//! CREATE, ALTER, DROP and SET RESOURCE GROUP. As in MySQL, they are not written to the binary log.

use std::sync::Arc;

use rutile_auth::Account;
use rutile_error::{Error, Result, WarningLevel};
use rutile_parser::ast::{GroupAction, ResourceGroupStatement};
use rutile_schema::model::resource_group::group_key;
use rutile_schema::model::{CatalogChange, InfoSchema};

use super::Caller;
use crate::runner::Frame;

/// Changes a definition, and waits until all servers have loaded it.
pub(super) async fn define(caller: &mut Caller<'_>, statement: &ResourceGroupStatement) -> Result<()> {
    let catalog = Arc::clone(&caller.frame.instance().catalog);
    match catalog.change_and_sync(|schema| changes(statement, schema)).await {
        Err(error @ (Error::ResourceGroupExists { .. } | Error::ResourceGroupNotExists { .. }))
            if statement.is_conditional =>
        {
            caller.frame.warnings.add(WarningLevel::Note, &error);
            Ok(())
        }
        result => result,
    }
}

fn changes(statement: &ResourceGroupStatement, schema: &InfoSchema) -> Result<Vec<CatalogChange>> {
    let groups = schema.resource_groups().changed_by(statement)?;
    let mut changes = vec![CatalogChange::PutResourceGroups(Arc::new(groups))];
    let GroupAction::Drop { force } = statement.action else { return Ok(changes) };
    let key = group_key(&statement.name);
    for account in schema.accounts().iter() {
        if account.options.resource_group.as_deref().is_some_and(|name| group_key(name) == key) {
            if !force {
                return Err(Error::ResourceGroupBusy { name: statement.name.clone() });
            }
            let mut account = Account::clone(account);
            account.options.resource_group = None;
            changes.push(CatalogChange::PutAccount(Arc::new(account)));
        }
    }
    Ok(changes)
}

/// Moves connections of this server, or else the session, into a group from their next statement on.
pub(super) fn set(frame: &Frame, name: &str, ids: &[u64]) -> Result<()> {
    let instance = frame.instance();
    let own = [frame.state.connection.id];
    let ids = if ids.is_empty() { own.as_slice() } else { ids };
    instance.check_usable_group(name, ids[0])?;
    let connections = ids.iter().map(|&id| instance.connection(id).ok_or(Error::NoSuchThread { id }));
    for connection in connections.collect::<Result<Vec<_>>>()? {
        connection.choose_group(Some(name.to_owned()));
        if let Some(link) = connection.proxy.get() {
            link.refresh();
        }
    }
    Ok(())
}
