//! Routing, layout and helpers shared by the console pages.

mod cluster;
mod heat;
mod jobs;
mod overview;
mod profiles;
mod runbook;
mod sessions;
mod statement;
mod statements;
mod tables;
mod undo;

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{DefaultBodyLimit, FromRequestParts, Query, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::{get, post};
use axum::{Extension, Form, Router};
use maud::{DOCTYPE, Html, html};
use rutile_engine::session::console::ConsoleQuery;
use rutile_error::Result;
use rutile_executor::system_tables::diagnosis;
use rutile_history::keys;
use rutile_history::metrics::{HistorySample, PERIODS, Period};
use rutile_net::RemoteAddr;
use rutile_net::client_certificate::TlsSession;
use rutile_net::rebinding::{self, Rebinding};
use rutile_schema::model::InfoSchema;
use serde::Deserialize;

use crate::login::{self, ConsoleUser};
use crate::window::Window;
use crate::{Console, charts, units};

const PAGES: [(&str, &str); 9] = [
    ("/", "Overview"),
    ("/cluster", "Cluster"),
    ("/tables", "Tables"),
    ("/heat", "Heat map"),
    ("/statements", "Statements"),
    ("/sessions", "Sessions"),
    ("/jobs", "Jobs"),
    ("/undo", "Undo"),
    (profiles::PATH, "Profiles"),
];
/// The page that only findings link to.
const RUNBOOK: (&str, &str) = ("/runbook", "Runbook");
/// The page of one statement.
const STATEMENT: (&str, &str) = ("/statement", "Statement");
const TIMEOUT: Duration = Duration::from_secs(15);
/// Time after which a statement of a page is killed.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(13);
/// Number of parts of a chart, a click on which zooms in on it.
const ZOOM_PARTS: u32 = 6;
const FORM_BYTES_MAX: usize = 1024;
const CONTENT_SECURITY_POLICY: &str =
    "default-src 'none'; style-src 'self'; img-src data:; form-action 'self'; frame-ancestors 'none'";

pub fn router(console: Arc<Console>) -> Router {
    let profile_files = rutile_profile::http::router()
        .route(profiles::DOWNLOAD_PATH, get(profiles::download))
        .route_layer(middleware::from_fn_with_state(Arc::clone(&console), profiles::require_administrator));
    Router::new()
        .route("/", get(async |request: PageRequest| request.page(overview::page(&request)).await))
        .route("/cluster", get(async |request: PageRequest| request.page(cluster::page(&request)).await))
        .route("/heat", get(async |request: PageRequest| request.page(heat::page(&request)).await))
        .route(
            "/statements",
            get(async |request: PageRequest| request.page(statements::page(&request)).await),
        )
        .route(
            "/sessions",
            get(async |request: PageRequest| request.page(sessions::page(&request)).await)
                .post(sessions::kill),
        )
        .route(STATEMENT.0, get(async |request: PageRequest| request.page(statement::page(&request)).await))
        .route("/tables", get(async |request: PageRequest| request.page(tables::page(&request)).await))
        .route("/jobs", get(async |request: PageRequest| request.page(jobs::page(&request)).await))
        .route("/undo", get(async |request: PageRequest| request.page(undo::page(&request)).await))
        .route(RUNBOOK.0, get(async |request: PageRequest| request.page(runbook::page(&request)).await))
        .route(profiles::PATH, get(profiles::page).post(profiles::take))
        .merge(profile_files)
        .route("/login", get(async || login_page(None)).post(log_in))
        .route("/logout", post(log_out))
        .route("/style.css", get(async || ([(header::CONTENT_TYPE, "text/css")], include_str!("style.css"))))
        .layer(DefaultBodyLimit::max(FORM_BYTES_MAX))
        .layer(middleware::from_fn(guard))
        .with_state(console)
}

/// Middleware that rejects cross-site form posts (CSRF) and forbids framing and caching.
async fn guard(request: Request, next: Next) -> Response {
    let headers = request.headers();
    let header_value = |name| headers.get(name).map(|value| value.to_str().unwrap_or_default());
    let is_same_origin = match header_value("sec-fetch-site") {
        Some(from) => from == "same-origin",
        None => header_value("origin").is_none_or(|origin| {
            rebinding::authority(request.uri(), request.headers())
                .is_some_and(|site| site == rutile_net::strip_scheme(origin))
        }),
    };
    if request.method() == Method::POST && !is_same_origin {
        return (StatusCode::FORBIDDEN, "cross-site form submission rejected").into_response();
    }
    let mut response = next.run(request).await;
    response
        .headers_mut()
        .insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static(CONTENT_SECURITY_POLICY));
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

/// Query string parameters of a page.
#[derive(Clone, Default, Deserialize)]
#[serde(default)]
struct PageQuery {
    period: String,
    show: String,
    live: String,
    /// A part of the history, instead of the period.
    zoom: String,
    /// The subject of a page, which links to other pages do not carry over.
    database: String,
    table: String,
    transaction: String,
    digest: String,
    search: String,
    sort: String,
}

impl PageQuery {
    /// Returns a link with all parameters.
    fn link(&self, path: &str) -> String {
        let params = [
            ("period", &self.period),
            ("show", &self.show),
            ("live", &self.live),
            ("zoom", &self.zoom),
            ("database", &self.database),
            ("table", &self.table),
            ("transaction", &self.transaction),
            ("digest", &self.digest),
            ("search", &self.search),
            ("sort", &self.sort),
        ];
        let mut query = url::form_urlencoded::Serializer::new(String::new());
        let query = query.extend_pairs(params.into_iter().filter(|(_, value)| !value.is_empty())).finish();
        if query.is_empty() { path.to_owned() } else { format!("{path}?{query}") }
    }

    /// Returns the parameters that links to other pages carry over.
    fn shared(&self) -> PageQuery {
        let PageQuery { period, live, zoom, .. } = self.clone();
        PageQuery { period, live, zoom, ..PageQuery::default() }
    }
}

/// A page request from an authenticated user.
struct PageRequest {
    console: Arc<Console>,
    user: ConsoleUser,
    path: String,
    query: PageQuery,
}

impl FromRequestParts<Arc<Console>> for PageRequest {
    type Rejection = Redirect;

    async fn from_request_parts(parts: &mut Parts, console: &Arc<Console>) -> Result<PageRequest, Redirect> {
        let caller = parts.extensions.get().copied().ok_or_else(|| Redirect::to("/login"))?;
        let tls_session = parts.extensions.get::<Option<Arc<TlsSession>>>().cloned().flatten();
        let user = login::authenticate(console, caller, tls_session.as_deref(), &parts.headers)
            .await
            .ok_or_else(|| Redirect::to("/login"))?;
        let query = Query::try_from_uri(&parts.uri).unwrap_or_default().0;
        Ok(PageRequest { console: Arc::clone(console), user, path: parts.uri.path().to_owned(), query })
    }
}

impl PageRequest {
    /// Returns the history of the selected window. The default is 3 hours, or 15 minutes if there is no older
    /// data yet.
    async fn history(&self) -> Result<(Window, Vec<HistorySample>)> {
        let client = &self.console.instance.client;
        let [minutes, hours, ..] = PERIODS;
        let period = PERIODS.into_iter().find(|period| period.name == self.query.period);
        let chosen = Window::parse(&self.query.zoom).or(period.map(Window::whole));
        let window = chosen.unwrap_or(Window::whole(hours));
        let mut samples = window.period.read(client).await?;
        if chosen.is_none() && samples.iter().all(|sample| minutes.slot_of(sample) >= minutes.first_slot()) {
            return Ok((Window::whole(minutes), minutes.read(client).await?));
        }
        samples.retain(|sample| window.position(sample).is_some());
        Ok((window, samples))
    }

    /// Runs a statement as the account that has logged in. Returns its rows as text, or a message.
    async fn run(&self, statement: ConsoleQuery<'_>) -> Result<Vec<Vec<String>>, String> {
        let rows = statement.run(&self.console.instance, &self.user.access.account, &self.user.host);
        match tokio::time::timeout(STATEMENT_TIMEOUT, rows).await {
            Ok(rows) => rows.map_err(|error| error.to_string()),
            Err(_) => Err(format!(
                "This takes too long for the console. Run it in an SQL client: {}",
                statement.text()
            )),
        }
    }

    /// Formats the values of a key, as far as the account may read them.
    async fn key_values(&self, key: &[u8], schema: &InfoSchema) -> Option<String> {
        let may_read = |database: &str, table: &str| diagnosis::may_read(&self.user.access, database, table);
        keys::values(key, schema, &self.console.instance.client, &may_read).await
    }

    /// Renders links to this page that each set one query parameter to another value.
    fn switch(
        &self,
        label: &str,
        names: &[&str],
        current: &str,
        choice: fn(&mut PageQuery) -> &mut String,
    ) -> Html {
        let link = |name: &str| {
            let mut query = self.query.clone();
            name.clone_into(choice(&mut query));
            query.link(&self.path)
        };
        html! {
            nav.switch aria-label=(label) {
                @for name in names { a href=(link(name)) aria-current=[(*name == current).then_some("true")] { (name) } }
            }
        }
    }

    /// Returns a link to this page for a part of the window.
    fn zoom_link(&self, window: Window, from: f64, until: f64) -> String {
        PageQuery { zoom: window.part(from, until), ..self.query.clone() }.link(&self.path)
    }

    /// Renders the links that choose a period, and that zoom and move the window.
    fn periods(&self, window: Window) -> Html {
        let is_zoomed = !self.query.zoom.is_empty();
        let link = |period: Period| PageQuery {
            period: period.name.to_owned(),
            zoom: String::new(),
            ..self.query.clone()
        };
        html! {
            nav.switch aria-label="Period" {
                @for period in PERIODS {
                    a href=(link(period).link(&self.path)) aria-current=[(period == window.period && !is_zoomed).then_some("true")] { (period.name) }
                }
            }
            nav.switch aria-label="Zoom" {
                @if window.can_zoom_in() { a href=(self.zoom_link(window, 2.0 / 3.0, 1.0)) { "Zoom in" } }
                @if is_zoomed {
                    a href=(self.zoom_link(window, -1.0, 2.0)) { "Zoom out" }
                    a href=(self.zoom_link(window, -0.5, 0.5)) { "Earlier" }
                    a href=(self.zoom_link(window, 0.5, 1.5)) { "Later" }
                }
            }
        }
    }

    /// Renders a card with the latest value and its chart. A click on the chart zooms in around that time.
    fn chart(
        &self,
        title: &str,
        (window, samples): &(Window, Vec<HistorySample>),
        value: &dyn Fn(&HistorySample) -> Option<f64>,
        unit: fn(f64) -> String,
    ) -> Html {
        let part = |number: u32| {
            let position =
                |offset: f64| ((f64::from(number) + offset) / f64::from(ZOOM_PARTS)).clamp(0.0, 1.0);
            self.zoom_link(*window, position(-0.25), position(1.25))
        };
        html! {
            section.card {
                h2.quiet { (title) }
                p.figure { (samples.iter().rev().take(2).find_map(value).map_or_else(|| "–".to_owned(), unit)) }
                .chart {
                    (charts::line(title, samples, *window, value, unit))
                    // The links in the bar do the same for the keyboard.
                    @if window.can_zoom_in() {
                        .zoom aria-hidden="true" { @for number in 0..ZOOM_PARTS { a href=(part(number)) tabindex="-1" {} } }
                    }
                }
            }
        }
    }

    async fn page(&self, content: impl Future<Output = Result<Html>>) -> Response {
        let content = tokio::time::timeout(TIMEOUT, content)
            .await
            .map_err(|_| "The cluster is not responding.".to_owned())
            .and_then(|result| result.map_err(|error| error.to_string()));
        let status = if content.is_ok() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
        let title = PAGES
            .into_iter()
            .chain([RUNBOOK, STATEMENT])
            .find(|(path, _)| *path == self.path)
            .map_or("", |(_, title)| title);
        let is_live = !self.query.live.is_empty();
        let toggled = PageQuery { live: if is_live { "" } else { "on" }.to_owned(), ..self.query.clone() };
        let body = html! {
            a.skip href="#main" { "Skip to content" }
            header {
                strong { "Rutile" }
                nav aria-label="Pages" {
                    @for (path, title) in PAGES {
                        a href=(self.query.shared().link(path)) aria-current=[(path == self.path).then_some("page")] { (title) }
                    }
                }
                a href=(toggled.link(&self.path)) { @if is_live { "Stop auto-refresh" } @else { "Auto-refresh" } }
                form method="post" action="/logout" { button { "Log out " (self.user.user) } }
            }
            main #main {
                h1 { (title) }
                @match content {
                    Ok(content) => (content),
                    Err(reason) => p.verdict.problem role="alert" { (reason) },
                }
            }
        };
        (status, document(title, is_live, &body)).into_response()
    }
}

fn document(title: &str, is_live: bool, body: &Html) -> axum::response::Html<String> {
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                @if is_live { meta http-equiv="refresh" content="5"; }
                title { (title) " · Rutile" }
                link rel="icon" href="data:,";
                link rel="stylesheet" href="/style.css";
            }
            body { (body) }
        }
    };
    axum::response::Html(page.into_string())
}

fn is_empty(fragment: &Html) -> bool {
    fragment.clone().into_string().is_empty()
}

/// Renders a table that scrolls horizontally on narrow screens. Shows `empty_text` instead if there are no
/// rows.
fn table(label: &str, titles: &[&str], rows: &Html, empty_text: &str) -> Html {
    html! {
        @if is_empty(rows) { p.quiet { (empty_text) } } @else {
            .card.scrolls tabindex="0" role="region" aria-label=(label) {
                table { thead { tr { @for title in titles { th scope="col" { (title) } } } } tbody { (rows) } }
            }
        }
    }
}

/// Parses a number in the result of a statement. NULL gives 0.
fn number(text: &str) -> f64 {
    text.parse().unwrap_or_default()
}

/// Formats the microseconds in the result of a statement.
fn duration(micros: &str) -> String {
    units::seconds(number(micros) / 1e6)
}

/// Formats the Unix seconds in the result of a statement.
fn moment(unix_s: &str) -> String {
    units::time(number(unix_s) as u64, "%a %H:%M:%S")
}

/// Renders the rows of a statement with `render`, or else its error.
fn or_error(rows: Result<Vec<Vec<String>>, String>, render: impl FnOnce(&[Vec<String>]) -> Html) -> Html {
    rows.map_or_else(|reason| html! { p.verdict.problem role="alert" { (reason) } }, |rows| render(&rows))
}

fn login_page(error: Option<String>) -> axum::response::Html<String> {
    let body = html! {
        main.login {
            h1 { "Rutile" }
            form.card method="post" action="/login" {
                p.quiet { "Log in with a MySQL account that has the PROCESS privilege." }
                label { "User" input name="user" autocomplete="username" autocapitalize="none" required autofocus; }
                label { "Password" input name="password" type="password" autocomplete="current-password"; }
                @if let Some(error) = error { p.problem role="alert" { (error) } }
                button { "Log in" }
            }
        }
    };
    document("Log in", false, &body)
}

#[derive(Deserialize)]
struct Credentials {
    user: String,
    #[serde(default)]
    password: String,
}

async fn log_in(
    State(console): State<Arc<Console>>,
    Extension(caller): Extension<RemoteAddr>,
    Extension(tls_session): Extension<Option<Arc<TlsSession>>>,
    Extension(rebinding): Extension<Rebinding>,
    Form(credentials): Form<Credentials>,
) -> Response {
    match login::log_in(
        &console,
        caller,
        tls_session.as_deref(),
        rebinding,
        &credentials.user,
        credentials.password,
    )
    .await
    {
        Ok(session) => with_session(&console, &session),
        Err(error) => (StatusCode::UNAUTHORIZED, login_page(Some(error.to_string()))).into_response(),
    }
}

async fn log_out(request: PageRequest) -> Response {
    if let Err(error) = login::log_out(&request.console, &request.user).await {
        tracing::warn!(%error, "a console session has ended on this server only");
    }
    with_session(&request.console, "")
}

fn with_session(console: &Console, session: &str) -> Response {
    ([(header::SET_COOKIE, login::cookie(console, session))], Redirect::to("/")).into_response()
}
