//! Who may see the console: MySQL accounts with PROCESS. A session is a signed cookie, good at every server of the cluster; it ends with its time,
//! and with a change of the password. The account is looked at again for every page.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use axum::http::{HeaderMap, header};
use ring::hmac;
use rutile_catalog::meta;
use rutile_catalog::privilege::{Access, Account, AuthPlugin, Tls, password};
use rutile_error::{Error, Result};
use rutile_monitor::audit::Event;
use rutile_net::{Caller, now_ms, tls};
use tokio::sync::Semaphore;

use crate::Console;

const SESSION_S: u64 = 12 * 3600;

/// A password takes milliseconds to check: strangers get one processor at most.
static CHECKS: Semaphore = Semaphore::const_new(1);

/// Somebody who has logged in.
#[derive(Clone)]
pub struct Visitor {
    pub user: String,
    pub host: String,
    pub access: Arc<Access>,
}

pub async fn secret(console: &Console) -> Result<&hmac::Key> {
    if let Some(key) = console.secret.get() {
        return Ok(key);
    }
    let mut secret = [0u8; 32];
    meta::update(&console.instance.client, b"mconsole/k", |known| {
        secret = known.unwrap_or_else(rand::random);
        Some(secret)
    })
    .await?;
    Ok(console.secret.get_or_init(|| hmac::Key::new(hmac::HMAC_SHA256, &secret)))
}

/// As accounts name it.
fn host_of(Caller(from): Caller) -> String {
    match from.ip().to_canonical() {
        ip if ip.is_loopback() => "localhost".to_owned(),
        ip => ip.to_string(),
    }
}

/// Browsers tell cookies apart by host, not by port.
fn cookie_name(console: &Console) -> String {
    format!("rutile-{}=", console.instance.client.cluster_id())
}

/// What sets a session, or without one ends it.
pub fn cookie(console: &Console, session: &str) -> String {
    let (age, secure) =
        (if session.is_empty() { 0 } else { SESSION_S }, if tls::is_on() { "; Secure" } else { "" });
    format!("{}{session}; Path=/; Max-Age={age}; HttpOnly; SameSite=Strict{secure}", cookie_name(console))
}

fn signed(claim: &str, account: &Account) -> Vec<u8> {
    [claim.as_bytes(), account.name.host.as_bytes(), &account.auth].join(&0)
}

/// The account of somebody who could log in with its password.
fn account_of(console: &Console, user: &str, host: &str) -> Option<(Arc<Account>, Access)> {
    let (schema, globals) = (console.instance.catalog.snapshot(), console.instance.globals());
    let account = schema.accounts().find(user, host)?;
    let wants_tls = account.terms.tls == Tls::Ssl
        || globals.get("require_secure_transport").is_some_and(|value| value.is_on());
    let lifetime_days = globals.get("default_password_lifetime").map_or(0, |days| days.as_u64());
    let is_barred = account.locked
        || wants_tls && !tls::is_on()
        || account.terms.is_expired(lifetime_days, now_ms() as i64);
    (!is_barred && schema.accounts().admits(account, host))
        .then(|| (Arc::clone(account), schema.accounts().access_of(&account.name)))
}

/// Whose request it is.
pub async fn visitor(console: &Console, caller: Caller, headers: &HeaderMap) -> Option<Visitor> {
    let name = cookie_name(console);
    let session = headers
        .get_all(header::COOKIE)
        .iter()
        .filter_map(|line| line.to_str().ok())
        .flat_map(|line| line.split("; "))
        .find_map(|cookie| cookie.strip_prefix(&name))?;
    let (claim, signature) = session.rsplit_once('.')?;
    let (user, until_s) = claim.split_once('.')?;
    let (user, host) = (String::from_utf8(hex::decode(user).ok()?).ok()?, host_of(caller));
    let (account, access) = account_of(console, &user, &host)?;
    hmac::verify(secret(console).await.ok()?, &signed(claim, &account), &hex::decode(signature).ok()?)
        .ok()?;
    let holds = until_s.parse::<u64>().ok()? > now_ms() / 1000 && access.check_server("PROCESS").is_ok();
    holds.then(|| Visitor { user, host, access: Arc::new(access) })
}

/// A new session. `site`: the host that the browser believes to talk to.
pub async fn log_in(
    console: &Console,
    caller: Caller,
    site: &str,
    user: &str,
    given: String,
) -> Result<String> {
    let host = host_of(caller);
    let session = async {
        let refused = Error::AccessDenied {
            user: user.to_owned(),
            host: host.clone(),
            using_password: if given.is_empty() { "NO" } else { "YES" },
        };
        // Any site can let its own name lead to this machine.
        let is_direct = site == "localhost" || site.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
        let found = account_of(console, user, &host).filter(|_| is_direct || !given.is_empty());
        let is_proven = proves(found.as_ref().map(|(account, _)| Arc::clone(account)), given).await;
        let Some((account, access)) = found else { return Err(refused) };
        console.instance.account_use.check_blocked(&account, &host, Instant::now())?;
        console.instance.account_use.tried(&account, is_proven, Instant::now());
        if !is_proven {
            return Err(refused);
        }
        access.check_server("PROCESS")?;
        let claim = format!("{}.{}", hex::encode(user), now_ms() / 1000 + SESSION_S);
        let signature = hmac::sign(secret(console).await?, &signed(&claim, &account));
        Ok(format!("{claim}.{}", hex::encode(signature)))
    }
    .await;
    let error = session.as_ref().map_or_else(Error::code, |_| 0);
    console.instance.audit.add(Event { event: "console login", user, host: &host, error, statement: None });
    session
}

async fn proves(account: Option<Arc<Account>>, given: String) -> bool {
    let turn = CHECKS.acquire().await;
    let check = move || {
        let _turn = turn;
        match account {
            Some(account) if account.auth.is_empty() => given.is_empty(),
            Some(account) => {
                !given.is_empty() && account.proofs().any(|stored| password::verify(stored, given.as_bytes()))
            }
            None => {
                // Takes as long as for a name that there is.
                std::hint::black_box(password::hash_password(
                    AuthPlugin::CachingSha2Password,
                    given.as_bytes(),
                ));
                false
            }
        }
    };
    tokio::task::spawn_blocking(check).await.unwrap_or(false)
}
