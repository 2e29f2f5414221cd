//! Protection of a member's files against damage that would only show at the next start.
//!
//! A running member has its whole state in memory. So it does not verify its snapshot and its log, but writes
//! them again from time to time.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde_json::json;

use super::{PdService, rejoin};
use crate::error::Result;
use crate::members::IDENTITY_FILE;
use crate::replicated::ELECTION_TIMEOUT_FILE;
use crate::state_file;

const REWRITE_INTERVAL: Duration = Duration::from_secs(3600);

/// Returns the path and the text of each small file of a data directory.
pub(super) fn read_state_files(dir: &Path) -> Result<Vec<(PathBuf, String)>> {
    let mut files = Vec::new();
    for path in [dir.join(IDENTITY_FILE), dir.join("raft").join(ELECTION_TIMEOUT_FILE)] {
        if let Some(text) = state_file::read(&path)? {
            files.push((path, text));
        }
    }
    Ok(files)
}

/// Repairs the small files from memory. A failure is only logged, because the member has read them already.
pub(super) async fn repair_state_files(service: &PdService) {
    let files = service.state_files.clone();
    let repair = move || {
        for (path, text) in files {
            if let Err(error) = state_file::repair(&path, &text) {
                tracing::warn!(%error, "cannot repair a file");
            }
        }
    };
    drop(tokio::task::spawn_blocking(repair).await);
}

async fn rewrite(service: &PdService) -> Result<()> {
    repair_state_files(service).await;
    service.store.rewrite_files().await
}

/// Deletes retired logs, and then rewrites the files periodically, until the member stops.
pub(super) async fn run_rewrites(service: Weak<PdService>) {
    rejoin::remove_retired_logs(&service).await;
    loop {
        tokio::time::sleep(REWRITE_INTERVAL).await;
        let Some(service) = service.upgrade() else { return };
        if rewrite(&service).await.is_err() {
            return;
        }
    }
}

/// Handles `POST /pd/api/v1/rewrite-files`, which concerns only the member that receives it.
pub(super) async fn rewrite_on_request(State(service): State<Arc<PdService>>) -> Response {
    match rewrite(&service).await {
        Ok(()) => Json(json!({})).into_response(),
        Err(error) => {
            (StatusCode::SERVICE_UNAVAILABLE, Json(json!({ "error": error.to_string() }))).into_response()
        }
    }
}
