//! The endpoint that makes a process rotate its master key.

use axum::Json;
use axum::http::StatusCode;
use serde::{Deserialize, Serialize};

/// The ids of a process's master key before and after a rotation. They are equal if its source has no new
/// key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyRotation {
    pub previous_id: String,
    pub id: String,
}

impl KeyRotation {
    /// HTTP path that starts a rotation. The request carries no key, and a process without one answers
    /// `null`.
    pub const PATH: &str = "/rotate-master-key";
}

pub(crate) async fn rotate() -> Result<Json<Option<KeyRotation>>, (StatusCode, String)> {
    let Some(key) = rutile_base::encryption::master_key() else { return Ok(Json(None)) };
    let failed = |reason: String| (StatusCode::SERVICE_UNAVAILABLE, reason);
    let rotated = tokio::task::spawn_blocking(move || key.rotate()).await;
    let rotation =
        rotated.map_err(|error| failed(error.to_string()))?.map_err(|error| failed(error.to_string()))?;
    let previous_id = rotation.previous_id;
    let id = rotation.id;
    if previous_id != id {
        tracing::info!(%previous_id, %id, "rotated the master key");
    }
    Ok(Json(Some(KeyRotation { previous_id, id })))
}
