//! Console authentication. MySQL accounts with the PROCESS privilege may log in.
//!
//! A session is a signed cookie that is valid on every server of the cluster. It ends when it expires, the
//! password changes or the user logs out. The account, and the client certificate that it requires, are
//! rechecked on every request.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::http::{HeaderMap, header};
use base64::prelude::{BASE64_STANDARD, Engine};
use ring::hmac;
use rutile_auth::{Account, AuthPlugin, GlobalPrivilege as Global, SecurityContext, password};
use rutile_base::clock::now_ms;
use rutile_cluster::records;
use rutile_error::{Error, Result};
use rutile_monitor::audit::Event;
use rutile_net::client_certificate::TlsSession;
use rutile_net::rebinding::Rebinding;
use rutile_net::{RemoteAddr, tls};
use tokio::sync::Semaphore;

use crate::Console;

const SESSION_TTL_S: u64 = 12 * 3600;
/// The longest user and password in a header. The login form has the same limit.
const CREDENTIALS_BYTES_MAX: usize = 1024;
/// The key of the [`EndedSessions`].
const ENDED_SESSIONS_KEY: &[u8] = b"mconsole/e";
/// Time after which a request relies on the server's copy of them, because the console must work without the
/// cluster.
const ENDED_SESSIONS_TIMEOUT: Duration = Duration::from_millis(500);

/// The IDs of the sessions that have logged out, each with its expiry in Unix seconds.
pub type EndedSessions = BTreeMap<String, u64>;

/// Limits password checks, which take milliseconds each, so that unauthenticated clients can use at most one
/// CPU.
static PASSWORD_CHECKS: Semaphore = Semaphore::const_new(1);

/// An authenticated console user.
#[derive(Clone)]
pub struct ConsoleUser {
    pub user: String,
    pub host: String,
    pub access: Arc<SecurityContext>,
    /// The ID and expiry of the session.
    session: (String, u64),
}

/// Returns the cluster-wide key that signs sessions, creating it on first use.
///
/// # Errors
///
/// Fails if the key cannot be read from or written to the cluster.
pub async fn secret(console: &Console) -> Result<&hmac::Key> {
    if let Some(key) = console.secret.get() {
        return Ok(key);
    }
    let mut secret = [0u8; 32];
    records::update(&console.instance.client, b"mconsole/k", |stored| {
        secret = stored.unwrap_or_else(rand::random);
        Some(secret)
    })
    .await?;
    Ok(console.secret.get_or_init(|| hmac::Key::new(hmac::HMAC_SHA256, &secret)))
}

/// Returns the client host in the form used to match accounts.
fn client_host(RemoteAddr(from): RemoteAddr) -> String {
    match from.ip().to_canonical() {
        ip if ip.is_loopback() => "localhost".to_owned(),
        ip => ip.to_string(),
    }
}

/// Returns the cookie name. It includes the cluster id, because browsers scope cookies by host and not by
/// port.
fn cookie_name(console: &Console) -> String {
    format!("rutile-{}=", console.instance.client.cluster_id())
}

/// Returns the `Set-Cookie` value that stores `session`. An empty session logs out.
pub fn cookie(console: &Console, session: &str) -> String {
    let age = if session.is_empty() { 0 } else { SESSION_TTL_S };
    let secure = if tls::is_enabled() { "; Secure" } else { "" };
    format!("{}{session}; Path=/; Max-Age={age}; HttpOnly; SameSite=Strict{secure}", cookie_name(console))
}

fn signed_payload(claim: &str, account: &Account) -> Vec<u8> {
    [claim.as_bytes(), account.name.host.as_bytes(), &account.auth].join(&0)
}

/// Returns the account and its privileges if it is currently allowed to log in from `host` over this
/// connection.
fn find_login_account(
    console: &Console,
    user: &str,
    host: &str,
    tls_session: Option<&TlsSession>,
) -> Option<(Arc<Account>, SecurityContext)> {
    let schema = console.instance.catalog.snapshot();
    let globals = console.instance.globals();
    let account = schema.accounts().find(user, host)?;
    let requires_tls = globals.get("require_secure_transport").is_some_and(|value| value.is_on());
    let lifetime_days = globals.get("default_password_lifetime").map_or(0, |days| days.as_u64());
    let access = schema.accounts().security_context(&account.name);
    let is_denied = account.locked
        || console.instance.modes().offline && !access.is_connection_admin()
        || requires_tls && tls_session.is_none()
        || console.instance.check_tls(account, tls_session).is_err()
        || account.options.is_expired(lifetime_days, now_ms() as i64);
    (!is_denied && schema.accounts().allows_login_from(account, host)).then(|| (Arc::clone(account), access))
}

/// Authenticates a request by its session cookie.
pub async fn authenticate(
    console: &Console,
    caller: RemoteAddr,
    tls_session: Option<&TlsSession>,
    headers: &HeaderMap,
) -> Option<ConsoleUser> {
    let name = cookie_name(console);
    let session = headers
        .get_all(header::COOKIE)
        .iter()
        .filter_map(|line| line.to_str().ok())
        .flat_map(|line| line.split("; "))
        .find_map(|cookie| cookie.strip_prefix(&name))?;
    let (claim, signature) = session.rsplit_once('.')?;
    let [user, until_s, id] = claim.split('.').collect::<Vec<_>>()[..] else { return None };
    let user = String::from_utf8(hex::decode(user).ok()?).ok()?;
    let host = client_host(caller);
    let (account, access) = find_login_account(console, &user, &host, tls_session)?;
    hmac::verify(
        secret(console).await.ok()?,
        &signed_payload(claim, &account),
        &hex::decode(signature).ok()?,
    )
    .ok()?;
    let session = (id.to_owned(), until_s.parse::<u64>().ok()?);
    let is_valid = session.1 > now_ms() / 1000 && access.has_any_global(&[Global::PROCESS]);
    (is_valid && !has_ended(console, id).await).then(|| ConsoleUser {
        user,
        host,
        access: Arc::new(access),
        session,
    })
}

async fn has_ended(console: &Console, id: &str) -> bool {
    let snapshot = console.instance.client.snapshot(rutile_proto::ids::Timestamp::MAX);
    if let Ok(Ok(Some(value))) =
        tokio::time::timeout(ENDED_SESSIONS_TIMEOUT, snapshot.get(ENDED_SESSIONS_KEY)).await
        && let Ok(ended) = records::decode(ENDED_SESSIONS_KEY, &value)
    {
        *console.ended_sessions.lock() = ended;
    }
    console.ended_sessions.lock().contains_key(id)
}

/// Ends a session on all servers.
///
/// # Errors
///
/// Fails if the cluster is unavailable. The session has then ended on this server only.
pub async fn log_out(console: &Console, user: &ConsoleUser) -> Result<()> {
    console.ended_sessions.lock().extend([user.session.clone()]);
    let change = |ended: Option<EndedSessions>| {
        let sessions = ended.into_iter().flatten().chain([user.session.clone()]);
        Some(sessions.filter(|(_, until_s)| *until_s > now_ms() / 1000).collect())
    };
    records::update(&console.instance.client, ENDED_SESSIONS_KEY, change).await
}

/// Checks the credentials and returns a new session.
///
/// # Errors
///
/// Fails if the credentials are wrong, the account is blocked or lacks PROCESS, or the signing key is
/// unavailable.
pub async fn log_in(
    console: &Console,
    caller: RemoteAddr,
    tls_session: Option<&TlsSession>,
    rebinding: Rebinding,
    user: &str,
    input_password: String,
) -> Result<String> {
    let host = client_host(caller);
    let session = async {
        let (account, _) =
            check_account(console, &host, tls_session, rebinding, user, input_password).await?;
        let claim =
            format!("{}.{}.{:x}", hex::encode(user), now_ms() / 1000 + SESSION_TTL_S, rand::random::<u64>());
        let signature = hmac::sign(secret(console).await?, &signed_payload(&claim, &account));
        Ok(format!("{claim}.{}", hex::encode(signature)))
    };
    audited(console, user, &host, session.await).await
}

/// Returns the user and the password of a request with HTTP's Basic authentication.
pub fn basic_credentials(headers: &HeaderMap) -> Option<(String, String)> {
    let (scheme, encoded) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    let decoded = String::from_utf8(BASE64_STANDARD.decode(encoded).ok()?).ok()?;
    let (user, password) = decoded.split_once(':')?;
    let is_valid = scheme.eq_ignore_ascii_case("basic") && decoded.len() <= CREDENTIALS_BYTES_MAX;
    is_valid.then(|| (user.to_owned(), password.to_owned()))
}

/// Like [`log_in`], for a single request. Returns the account's privileges instead of a session.
///
/// # Errors
///
/// Fails if the credentials are wrong, or the account is blocked or lacks PROCESS.
pub async fn check_request(
    console: &Console,
    caller: RemoteAddr,
    tls_session: Option<&TlsSession>,
    rebinding: Rebinding,
    user: &str,
    input_password: String,
) -> Result<SecurityContext> {
    let host = client_host(caller);
    let checked = check_account(console, &host, tls_session, rebinding, user, input_password).await;
    audited(console, user, &host, checked.map(|(_, access)| access)).await
}

/// Checks the credentials, counts a wrong password, and returns the account if it may use the console.
async fn check_account(
    console: &Console,
    host: &str,
    tls_session: Option<&TlsSession>,
    rebinding: Rebinding,
    user: &str,
    input_password: String,
) -> Result<(Arc<Account>, SecurityContext)> {
    let denied = Error::AccessDenied {
        user: user.to_owned(),
        host: host.to_owned(),
        using_password: if input_password.is_empty() { "NO" } else { "YES" },
    };
    // A web page needs no secret to log in to an account without a password.
    let login_account = find_login_account(console, user, host, tls_session)
        .filter(|_| rebinding == Rebinding::Excluded || !input_password.is_empty());
    let is_verified =
        verify_password(login_account.as_ref().map(|(account, _)| Arc::clone(account)), input_password).await;
    let Some((account, access)) = login_account else { return Err(denied) };
    console.instance.failed_logins.record(&account.name, host, is_verified).await?;
    if !is_verified {
        return Err(denied);
    }
    access.check_global(&[Global::PROCESS])?;
    Ok((account, access))
}

/// Writes the outcome of a login to the audit log, and returns it.
async fn audited<T>(console: &Console, user: &str, host: &str, outcome: Result<T>) -> Result<T> {
    let error = outcome.as_ref().map_or_else(Error::code, |_| 0);
    let event = Event { event: "console login", user, host, error, statement: None, is_change: false };
    console.instance.add_audit_event(&event).await;
    outcome
}

async fn verify_password(account: Option<Arc<Account>>, input_password: String) -> bool {
    let permit = PASSWORD_CHECKS.acquire().await;
    let check = move || {
        let _permit = permit;
        match account {
            Some(account) if account.auth.is_empty() => input_password.is_empty(),
            Some(account) => {
                !input_password.is_empty()
                    && account
                        .password_hashes()
                        .any(|stored| password::verify(stored, input_password.as_bytes()))
            }
            None => {
                // Hash anyway, so that an unknown user takes as long as a known one.
                let _ = std::hint::black_box(password::hash_password(
                    AuthPlugin::CachingSha2Password,
                    input_password.as_bytes(),
                ));
                false
            }
        }
    };
    tokio::task::spawn_blocking(check).await.unwrap_or(false)
}
