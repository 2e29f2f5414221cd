//! Statements that concern encryption at rest, which is a property of the cluster and not of a table.
//!
//! Whether a store encrypts is taken from PD's record of it, so that only a rotation needs all stores to be
//! up.

use std::collections::BTreeSet;

use rutile_catalog::encryption::{self, Answer};
use rutile_client::Client;
use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_parser::ast::{AlterAction, Backup, BackupAction, Statement, TableOption};

fn incomplete(reason: impl Into<String>) -> Error {
    Error::EncryptionIncomplete { reason: reason.into() }
}

/// Returns the addresses of the stores that do not encrypt, or `None` if no store does.
async fn unencrypted_stores(client: &Client) -> Result<Option<Vec<String>>> {
    let stores = client.pd().all_stores().await?;
    let is_any_encrypted = stores.iter().any(|store| store.is_encrypted);
    let others = stores.into_iter().filter(|store| !store.is_encrypted).map(|store| store.address);
    Ok(is_any_encrypted.then(|| others.collect()))
}

/// Returns whether a statement has the option `ENCRYPTION='Y'`.
pub(super) fn is_requested(statement: &Statement) -> bool {
    let is_yes = |value: &str| value.trim_matches(['\'', '"', '`']).eq_ignore_ascii_case("y");
    let encrypts = |option: &TableOption| matches!(option, TableOption::Other { name, value } if name == "ENCRYPTION" && is_yes(value));
    match statement {
        Statement::CreateDatabase(create) => create.options.encryption.as_deref().is_some_and(is_yes),
        Statement::AlterDatabase(alter) => alter.options.encryption.as_deref().is_some_and(is_yes),
        Statement::CreateTable(create) => create.options.iter().any(encrypts),
        Statement::AlterTable(alter) => alter
            .actions
            .iter()
            .any(|action| matches!(action, AlterAction::Option(option) if encrypts(option))),
        _ => false,
    }
}

/// Fails unless all stores encrypt.
pub(super) async fn check_stores(client: &Client) -> Result<()> {
    if client.is_on_tikv() {
        return Err(Error::not_supported("ENCRYPTION on TiKV"));
    }
    match unencrypted_stores(client).await? {
        None => Err(Error::MasterKeyNotFound),
        Some(others) if others.is_empty() => Ok(()),
        Some(others) => Err(incomplete(format!("first convert the stores at {}", others.join(", ")))),
    }
}

/// Warns if a statement copies the data of an encrypted cluster to files that are not encrypted.
pub(super) async fn warn_of_plain_backup(backup: &Backup, ctx: &StatementContext) -> Result<()> {
    let warning = match backup.action {
        BackupAction::Restore { .. } | BackupAction::Stop | BackupAction::List => return Ok(()),
        BackupAction::Export { .. } => {
            "the cluster is encrypted, but this export is not encrypted; protect its files"
        }
        _ => "the cluster is encrypted, but this backup is not encrypted; give it an ENCRYPTION_PASSWORD",
    };
    let is_protected =
        backup.options.password.is_some() || backup.url.replace('_', "-").contains("server-side-encryption=");
    if !is_protected && unencrypted_stores(&ctx.client).await?.is_some() {
        ctx.eval.warn(&incomplete(warning));
    }
    Ok(())
}

/// Runs `ALTER INSTANCE ROTATE INNODB MASTER KEY`. It is not logged, because a replica has keys of its own,
/// if any.
pub(super) async fn rotate_master_key(ctx: &StatementContext) -> Result<()> {
    if ctx.client.is_on_tikv() {
        return Err(Error::not_supported("ALTER INSTANCE ROTATE INNODB MASTER KEY on TiKV"));
    }
    let mut failed = Vec::new();
    let mut unencrypted = Vec::new();
    let mut ids = BTreeSet::new();
    let mut has_changed = false;
    for Answer { role, address, result } in encryption::rotate(&ctx.client).await? {
        match result {
            Err(reason) => failed.push(format!("{role} at {address} ({reason})")),
            Ok(None) => unencrypted.push(format!("{role} at {address}")),
            Ok(Some(rotation)) => {
                has_changed |= rotation.previous_id != rotation.id;
                ids.insert(rotation.id);
            }
        }
    }
    // The advice comes first, because clients cut a long message short.
    if !failed.is_empty() {
        let failed = failed.join(", ");
        return Err(incomplete(format!(
            "keep the previous master key, and repeat the rotation; it failed on {failed}"
        )));
    }
    let ids = Vec::from_iter(ids);
    match &ids[..] {
        [] => return Err(Error::MasterKeyNotFound),
        [_] if has_changed => {}
        [id] => ctx.eval.warn(&incomplete(format!(
            "the master key is still {id}; to replace it, first put a new key at the top of every node's key source"
        ))),
        _ => ctx.eval.warn(&incomplete(format!(
            "the nodes have different master keys, so some may lack the new one: {}",
            ids.join(", ")
        ))),
    }
    if !unencrypted.is_empty() {
        ctx.eval.warn(&incomplete(format!("not encrypted: {}", unencrypted.join(", "))));
    }
    Ok(())
}
