//! A member whose log is damaged or outdated rejoins its group under a new Raft id, at its start.
//!
//! 1. It gets a new identity, in memory. Its files stay as they are until another member with state has
//!    accepted it.
//! 2. It saves the identity.
//! 3. It renames its log directory to `raft-retired-<old Raft id>`, and starts with an empty one.
//! 4. It deletes the retired log once a committed membership change has added it.
//!
//! Invariant: a Raft id is never used with an emptied log. After a crash before step 3 the member finds the
//! same log, and rejoins once more.

use std::fs;
use std::path::Path;
use std::sync::Weak;
use std::time::Duration;

use futures::future::join_all;
use tokio::net::TcpListener;

use super::join::{self, JoinOptions};
use super::{PdService, peers};
use crate::config::Config;
use crate::error::{Error, Result};
use crate::members::Members;
use crate::state_file::sync_dir;

const RETIRED_PREFIX: &str = "raft-retired-";
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Returns whether an error of opening the log means that the member has lost state.
pub(super) fn is_loss(error: &Error) -> bool {
    matches!(error, Error::Corrupt { .. } | Error::Outdated)
}

/// Replaces the member of a node, which keeps its store. Waits until the leader has admitted it.
///
/// # Errors
///
/// Fails like [`join::join_or_create`], or if a file cannot be written.
pub(super) async fn replace_node(
    dir: &Path,
    members: &mut Members,
    options: &JoinOptions,
    listener: TcpListener,
    loss: Error,
) -> Result<()> {
    log_loss(&loss);
    if matches!(loss, Error::Outdated) {
        (options.on_old_copy)()?;
    }
    let old_id = members.raft_id();
    join::join_or_create(members, options, listener, Some(loss)).await?;
    retire_log(dir, members, old_id)
}

/// Replaces a member of a fixed list, as `--replace` would. Waits until a member that has the state accepts
/// the old identity, so that it does not displace a successor that it has already.
///
/// # Errors
///
/// Fails if a member rejects it or runs an incompatible release, or if a file cannot be written.
pub(super) async fn replace_member(config: &Config, members: &mut Members, loss: Error) -> Result<()> {
    log_loss(&loss);
    let own = peers::local_introduction(config, members, 0);
    loop {
        let requests: Vec<_> =
            members.peers().map(|peer| peers::introduce_at(peer.peer_url.clone(), own.clone())).collect();
        let answers = join_all(requests).await.into_iter().collect::<Result<Vec<_>>>()?;
        if answers.iter().flatten().any(|other| other.cluster_id != 0) {
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let old_id = members.raft_id();
    members.become_successor();
    retire_log(&config.data_dir, members, old_id)
}

fn log_loss(loss: &Error) {
    // The advice in the message of `Corrupt` is for a member that cannot rejoin.
    let reason = match loss {
        Error::Corrupt { path, reason, .. } => format!("{} is corrupt: {reason}", path.display()),
        _ => loss.to_string(),
    };
    tracing::warn!(reason, "the PD member has lost its state, and waits for the others to replace it");
}

fn retire_log(dir: &Path, members: &Members, old_id: u64) -> Result<()> {
    members.save(dir)?;
    let retired = dir.join(format!("{RETIRED_PREFIX}{old_id}"));
    fs::rename(dir.join("raft"), &retired).map_err(Error::io(retired.as_path()))?;
    sync_dir(dir)?;
    tracing::warn!(old_id, new_id = members.raft_id(), "the PD member rejoins under a new id");
    Ok(())
}

/// Deletes the retired logs once this member belongs to the group, which it learns with the group's state.
pub(super) async fn remove_retired_logs(service: &Weak<PdService>) {
    let dir = loop {
        match service.upgrade().map(|service| (is_member(&service), service.config.data_dir.clone())) {
            None => return,
            Some((true, dir)) => break dir,
            Some((false, _)) => tokio::time::sleep(POLL_INTERVAL).await,
        }
    };
    let remove = move || {
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            if entry.file_name().to_string_lossy().starts_with(RETIRED_PREFIX)
                && let Err(error) = fs::remove_dir_all(entry.path())
            {
                tracing::warn!(%error, path = %entry.path().display(), "cannot delete a retired log");
            }
        }
    };
    drop(tokio::task::spawn_blocking(remove).await);
}

fn is_member(service: &PdService) -> bool {
    let group = service.store.membership();
    let id = service.roster.members.raft_id();
    group.voters.contains(&id) || group.learners.contains(&id)
}
