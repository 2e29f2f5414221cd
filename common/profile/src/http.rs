//! The HTTP endpoints, which have the paths of Go's `net/http/pprof`.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Query, Request};
use axum::http::{StatusCode, Uri, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use serde::Deserialize;

use crate::{Error, Kind, Profile, cpu, heap};

/// The path of the CPU profile. The parameter `seconds` sets its duration.
pub const CPU_PATH: &str = "/debug/pprof/profile";
/// The path of the heap profile.
pub const HEAP_PATH: &str = "/debug/pprof/heap";
const DEFAULT_SECONDS: u64 = 30;

/// Returns the routes of both profiles. The port that serves them must admit only administrators.
pub fn router<S: Clone + Send + Sync + 'static>() -> Router<S> {
    Router::new()
        .route(CPU_PATH, get(cpu_profile))
        .route(HEAP_PATH, get(async || download(Arc::new(heap::report().await?)).await))
        .route_layer(middleware::from_fn(refuse_web_pages))
}

/// Middleware that keeps another site from starting a profile with the credentials of an administrator's
/// browser.
async fn refuse_web_pages(request: Request, next: Next) -> Response {
    if request.headers().get("sec-fetch-site").is_some_and(|site| site != "none" && site != "same-origin") {
        return (StatusCode::FORBIDDEN, "another site cannot request a profile\n").into_response();
    }
    next.run(request).await
}

#[derive(Deserialize)]
struct CpuParameters {
    seconds: Option<u64>,
}

async fn cpu_profile(uri: Uri) -> Result<Response, Error> {
    let parameters = Query::<CpuParameters>::try_from_uri(&uri).map_err(|_| Error::InvalidDuration)?;
    download(Arc::new(cpu::record(parameters.seconds.unwrap_or(DEFAULT_SECONDS)).await?)).await
}

/// Returns a response with the profile as a file in pprof's format.
///
/// # Errors
///
/// Fails if the runtime is shutting down.
pub async fn download(profile: Arc<Profile>) -> Result<Response, Error> {
    let disposition = match profile.kind {
        Kind::Cpu => "attachment; filename=cpu.pb.gz",
        Kind::Heap => "attachment; filename=heap.pb.gz",
    };
    let file = tokio::task::spawn_blocking(move || profile.to_pprof()).await.map_err(Error::failed)?;
    Ok(([(header::CONTENT_DISPOSITION, disposition), (header::CACHE_CONTROL, "no-store")], file)
        .into_response())
}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        let status = match self {
            Error::InvalidDuration => StatusCode::BAD_REQUEST,
            Error::Busy => StatusCode::CONFLICT,
            Error::TemporaryFile(_) | Error::Failed(_) => StatusCode::INTERNAL_SERVER_ERROR,
        };
        // With this header, `go tool pprof` shows the message.
        (status, [("x-go-pprof", "1")], format!("{self}\n")).into_response()
    }
}
