//! The `/diagnostics` endpoint, from which `rutile bug-report` gets the recent log and the settings of a
//! process. It is served beside [`crate::Vitals`], and so only to administrators.

use std::sync::OnceLock;

use axum::http::StatusCode;
use axum::routing::get;
use axum::{Json, Router};
use serde_json::Value;

/// HTTP path of the endpoint.
pub const PATH: &str = "/diagnostics";

static SOURCE: OnceLock<fn() -> Value> = OnceLock::new();

/// Sets the function that produces the response. Until then, the endpoint is not found. Only the first call
/// has an effect.
pub fn install(source: fn() -> Value) {
    SOURCE.get_or_init(|| source);
}

pub(crate) fn router() -> Router {
    Router::new()
        .route(PATH, get(async || SOURCE.get().map(|source| Json(source())).ok_or(StatusCode::NOT_FOUND)))
}
