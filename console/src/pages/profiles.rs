//! Profiles page: a flame graph of this process's CPU time or memory, for administrators. Also guards the
//! endpoints that serve profiles as files.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Redirect, Response};
use axum::{Extension, Form};
use maud::{Html, html};
use rutile_auth::{GlobalPrivilege, SecurityContext};
use rutile_error::{Error, Result};
use rutile_net::client_certificate::TlsSession;
use rutile_net::rebinding::Rebinding;
use rutile_net::{CertRole, RemoteAddr, tls};
use rutile_profile::{Kind, Profile, cpu, heap};
use serde::Deserialize;

use super::{PageRequest, table};
use crate::flame_graph::FlameGraph;
use crate::{Console, login, units};

pub const PATH: &str = "/profiles";
/// The path of the file of the profile that the page shows.
pub const DOWNLOAD_PATH: &str = "/profiles/download";
const CPU_SECONDS: u64 = 10;
const TOP_FUNCTION_COUNT: usize = 20;

fn check_administrator(access: &SecurityContext) -> Result<()> {
    access.check_global(&[GlobalPrivilege::SUPER])
}

/// Middleware that admits the holders of node and admin certificates, and administrators with a password or a
/// session.
pub async fn require_administrator(
    State(console): State<Arc<Console>>,
    Extension(caller): Extension<RemoteAddr>,
    Extension(tls_session): Extension<Option<Arc<TlsSession>>>,
    Extension(rebinding): Extension<Rebinding>,
    request: Request,
    next: Next,
) -> Response {
    let tls_session = tls_session.as_deref();
    if tls_session.is_some_and(|session| tls::verified_role(session) >= CertRole::Admin) {
        return next.run(request).await;
    }
    let headers = request.headers();
    let checked = if let Some((user, password)) = login::basic_credentials(headers) {
        let access = login::check_request(&console, caller, tls_session, rebinding, &user, password).await;
        Some(access.and_then(|access| check_administrator(&access)))
    } else {
        let user = login::authenticate(&console, caller, tls_session, headers).await;
        user.map(|user| check_administrator(&user.access))
    };
    let (status, message) = match checked {
        Some(Ok(())) => return next.run(request).await,
        Some(Err(error @ Error::SpecificAccessDenied { .. })) => (StatusCode::FORBIDDEN, error.to_string()),
        Some(Err(error)) => (StatusCode::UNAUTHORIZED, error.to_string()),
        None => (
            StatusCode::UNAUTHORIZED,
            "a profile needs an administrator's certificate, or an account with PROCESS and SUPER".to_owned(),
        ),
    };
    // With the second header, `go tool pprof` shows the message.
    let headers = [(header::WWW_AUTHENTICATE.as_str(), "Basic realm=\"Rutile\""), ("x-go-pprof", "1")];
    (status, headers, message + "\n").into_response()
}

/// Renders the page with a message in place of the profile.
async fn failure(request: &PageRequest, status: StatusCode, reason: String) -> Response {
    let content = html! { p.verdict.problem role="alert" { (reason) } };
    (status, request.page(async { Ok(content) }).await).into_response()
}

/// Returns the response for an account that is not an administrator's.
async fn refusal(request: &PageRequest) -> Option<Response> {
    let error = check_administrator(&request.user.access).err()?;
    Some(failure(request, StatusCode::FORBIDDEN, error.to_string()).await)
}

/// Renders the profiles page.
pub async fn page(request: PageRequest) -> Response {
    if let Some(refusal) = refusal(&request).await {
        return refusal;
    }
    let profile = request.console.profile.lock().clone();
    let focus = request.query.show.parse().ok();
    let shown = tokio::task::spawn_blocking(move || profile.map(|profile| render(&profile, focus))).await;
    let shown = match shown {
        Ok(shown) => shown,
        Err(error) => return failure(&request, StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).await,
    };
    let content = html! {
        form.bar method="post" action=(PATH) {
            button name="kind" value="cpu" { "Record the CPU for " (CPU_SECONDS) " seconds" }
            button name="kind" value="heap" { "Show the heap" }
            span.quiet { "Profiles cover this process only. For another node, open its console." }
        }
        @if let Some(shown) = shown { (shown) }
    };
    request.page(async { Ok(content) }).await
}

fn render(profile: &Profile, focus: Option<usize>) -> Html {
    let total: u64 = profile.samples.iter().map(|sample| sample.value).sum();
    let amount = |value: u64| match profile.kind {
        Kind::Cpu => units::seconds(value as f64 / 1e9),
        Kind::Heap => units::bytes(value as f64),
    };
    let share = |value: u64| format!("{:.1} %", 100.0 * value as f64 / total as f64);
    let mut own_values: BTreeMap<&str, u64> = BTreeMap::new();
    for sample in &profile.samples {
        if let Some(innermost) = sample.stack.first() {
            *own_values.entry(innermost).or_default() += sample.value;
        }
    }
    let mut own_values: Vec<_> = own_values.into_iter().collect();
    own_values.sort_by_key(|(_, value)| Reverse(*value));
    let rows = html! {
        @for (name, value) in own_values.iter().take(TOP_FUNCTION_COUNT) {
            tr {
                td.unbroken { (amount(*value)) }
                td.unbroken { (share(*value)) }
                td.symbol { code { (name) } }
            }
        }
    };
    let link = |frame| format!("{PATH}?show={frame}");
    let describe = |value| format!("{}, {}", amount(value), share(value));
    let time = units::time(profile.started_at_ms / 1000, "%a %H:%M:%S UTC");
    let heading = match profile.kind {
        Kind::Cpu => format!("{} of CPU time in {} s from {time}", amount(total), profile.duration.as_secs()),
        Kind::Heap => format!("About {} in use on {time}, without RocksDB", amount(total)),
    };
    let titles = ["Own use", "Share", "Function"];
    html! {
        h2 { (heading) }
        p.quiet {
            "Each function is drawn below its caller. "
            "Select a function to zoom in, and the top row to zoom out. "
            a href=(DOWNLOAD_PATH) { "Download for pprof" }
        }
        @if total > 0 {
            .card.scrolls role="region" aria-label="Flame graph" {
                (FlameGraph::new(profile).draw(focus, link, describe))
            }
        }
        h2 { "Top functions" }
        (table("Top functions", &titles, &rows, "Too little was used to take a sample."))
    }
}

/// The form of the page's buttons.
#[derive(Deserialize)]
#[serde(tag = "kind", rename_all = "lowercase")]
pub enum ProfileForm {
    Cpu,
    Heap,
}

/// Takes a profile, which replaces the one that the page shows.
pub async fn take(request: PageRequest, Form(form): Form<ProfileForm>) -> Response {
    if let Some(refusal) = refusal(&request).await {
        return refusal;
    }
    let profile = match form {
        ProfileForm::Cpu => cpu::record(CPU_SECONDS).await,
        ProfileForm::Heap => heap::report().await,
    };
    match profile {
        Ok(profile) => {
            *request.console.profile.lock() = Some(Arc::new(profile));
            Redirect::to(PATH).into_response()
        }
        Err(error) => failure(&request, StatusCode::SERVICE_UNAVAILABLE, error.to_string()).await,
    }
}

/// Returns the profile that the page shows, as a file. It must be behind [`require_administrator`].
pub async fn download(State(console): State<Arc<Console>>) -> Response {
    let profile = console.profile.lock().clone();
    match profile {
        Some(profile) => rutile_profile::http::download(profile).await.into_response(),
        None => Redirect::to(PATH).into_response(),
    }
}
