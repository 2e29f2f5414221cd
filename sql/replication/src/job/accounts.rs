//! Keeps the copy's accounts equal to the source's.
//!
//! Account statements are not replayed, because they may concern accounts that were skipped. Each makes the
//! job read all accounts again, and grant what the copy's lack. The accounts may therefore be ahead of the
//! rows. One that differs in more is recreated, and stays locked until it has its grants and partial revokes.

use std::collections::BTreeMap;

use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use rutile_transfer::error::{Error, Result};

use super::context::Job;
use crate::accounts::{Account, account_name, export, locked, try_statement};
use crate::grants::{affects_partial_revokes, is_partial_revoke};

/// The errors for a grant on a table, column or routine that the copy does not have, or not yet.
const MISSING_OBJECT_ERRORS: [u16; 3] = [1054, 1146, 1305];
/// Flips a bit of the checksum of an account that is up to date, except for such a grant.
const LACKS_GRANT: u64 = 1;

/// Creates, replaces and drops accounts. What cannot be done becomes a note.
pub async fn sync(job: &Job) -> Result<()> {
    if !job.definition.settings.copies_accounts {
        return Ok(());
    }
    let position = job.source_position().await?;
    let (mut wanted, notes) = match export(&job.source).await {
        Err(Error::Import(reason)) => {
            job.host.note(format!("skipped all accounts, because the source does not list them: {reason}"));
            return Ok(());
        }
        exported => exported?,
    };
    for note in notes {
        job.host.note(note);
    }
    let mut conn = job.connect().await?;
    let existing: Vec<(String, String, bool)> =
        conn.query("SELECT user, host, super_priv = 'Y' OR create_user_priv = 'Y' FROM mysql.user").await?;
    let mut owned = job.progress.lock().state.accounts.clone();
    // Even with another host, an account of the same user could take over the logins of one of the cluster's
    // own.
    let mut protected = Vec::new();
    let mut present = Vec::new();
    for (user, host, is_administrator) in existing {
        present.push(account_name(&user, &host));
        if (is_administrator || job.scope.is_filtered()) && !owned.contains_key(&account_name(&user, &host)) {
            protected.push(user);
        }
    }
    let mut dropped: Vec<String> = owned.keys().cloned().collect();
    dropped.retain(|name| wanted.iter().all(|account| account.name != *name));
    wanted.retain(|account| {
        let is_protected = protected.contains(&account.user) && !owned.contains_key(&account.name);
        if is_protected {
            job.host.note(format!("skipped account {}: the cluster has a user of that name", account.name));
        }
        !is_protected && !account.create.is_empty()
    });
    let mut changed = Vec::new();
    let mut lacks_grants = false;
    for account in &wanted {
        match owned.get(&account.name).map(|stored| stored ^ checksum(account)) {
            Some(0) => {}
            Some(LACKS_GRANT) => lacks_grants = true,
            _ => changed.push(account),
        }
    }
    if changed.is_empty() && dropped.is_empty() && !lacks_grants {
        job.progress.lock().accounts_position = Some(position);
        return Ok(());
    }
    // After a crash, these accounts must not be taken for the cluster's own.
    for account in &changed {
        owned.insert(account.name.clone(), 0);
    }
    save(job, &owned).await?;
    for name in dropped {
        conn.query_drop(format!("DROP USER IF EXISTS {name}")).await?;
        owned.remove(&name);
    }
    let mut created = Vec::new();
    for account in changed {
        if present.contains(&account.name)
            && Account::of_copy(&mut conn, &account.name).await?.can_become(account)
        {
            continue;
        }
        created.push(account.name.clone());
        let removal = format!("DROP USER IF EXISTS {}", account.name).into_bytes();
        let mut failure = try_statement(&mut conn, &removal).await?;
        for statement in &account.create {
            if failure.is_none() {
                let statement = if account.is_locked() { statement.clone() } else { locked(statement) };
                failure = try_statement(&mut conn, &statement).await?;
            }
        }
        if let Some((_, reason)) = failure {
            job.host.note(format!("skipped account {}: {reason}", account.name));
            owned.remove(&account.name);
        }
    }
    if wanted.iter().any(Account::has_partial_revokes) {
        enable_partial_revokes(job, &mut conn).await?;
    }
    // A role gets its partial revokes before its members.
    wanted.sort_by_key(|account| !(account.has_partial_revokes() && account.is_locked()));
    // All grants are repeated, because a role that was recreated has lost its members.
    let mut is_complete = true;
    for account in &wanted {
        let Some(stored) = owned.get_mut(&account.name) else { continue };
        *stored = checksum(account);
        let is_restricted = account.has_partial_revokes() && !created.contains(&account.name);
        for grant in &account.grants {
            if is_restricted && affects_partial_revokes(grant) {
                continue;
            }
            let Some((code, reason)) = try_statement(&mut conn, grant).await? else { continue };
            // Without it, the account could do more than on the source.
            if is_partial_revoke(grant) {
                conn.query_drop(format!("DROP USER IF EXISTS {}", account.name)).await?;
                job.host.note(format!("skipped account {}: a partial revoke fails: {reason}", account.name));
                *stored = 0;
                break;
            }
            job.host.note(format!("skipped a grant to {}: {reason}", account.name));
            if MISSING_OBJECT_ERRORS.contains(&code) {
                *stored = checksum(account) ^ LACKS_GRANT;
                is_complete = false;
            }
        }
        if created.contains(&account.name) && !account.is_locked() {
            conn.query_drop(format!("ALTER USER IF EXISTS {} ACCOUNT UNLOCK", account.name)).await?;
        }
    }
    job.progress.lock().accounts_position = is_complete.then_some(position);
    save(job, &owned).await
}

async fn enable_partial_revokes(job: &Job, copy: &mut Conn) -> Result<()> {
    let is_on: Option<bool> = copy.query_first("SELECT @@global.partial_revokes").await?;
    if is_on != Some(true) {
        let failure = try_statement(copy, b"SET GLOBAL partial_revokes = ON").await?;
        job.host.note(match failure {
            Some((_, reason)) => format!("warning: cannot turn on partial_revokes: {reason}"),
            None => {
                "warning: turned on partial_revokes, because accounts depend on it: '%' and '_' in database \
                     grants are no longer wildcards"
                    .to_owned()
            }
        });
    }
    Ok(())
}

fn checksum(account: &Account) -> u64 {
    let mut digest = crc64fast::Digest::new();
    for statement in account.create.iter().chain(&account.grants) {
        digest.write(statement);
    }
    digest.sum64()
}

async fn save(job: &Job, owned: &BTreeMap<String, u64>) -> Result<()> {
    job.progress.lock().state.accounts.clone_from(owned);
    job.save().await
}
