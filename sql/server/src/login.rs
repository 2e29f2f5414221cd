//! Login: the handshake, TLS and the authentication exchange, for new connections and COM_CHANGE_USER.

use std::hash::{BuildHasher, RandomState};
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::FutureExt;
use mysql_common::constants::CapabilityFlags;
use rutile_auth::password::verify;
use rutile_auth::{Account, AccountName, AuthPlugin};
use rutile_engine::instance::account_usage::{Arrival, ConnectionGuard};
use rutile_engine::instance::connection::ConnectionHandle;
use rutile_engine::instance::{VERSION, now_micros};
use rutile_engine::replica::Applier;
use rutile_engine::session::Login;
use rutile_engine::session::outage::Exemption;
use rutile_engine::variables::{lookup, value_in};
use rutile_error::{Error, Result};
use rutile_monitor::audit::Event;
use rutile_net::logins::source_of;
use rutile_proxy::protocol::Hello;
use rutile_types::Charset;
use tokio::sync::Semaphore;

use super::auth::{NONCE_BYTES, decrypt_password, native_verify, random_nonce};
use super::compression::Algorithm;
use super::handshake::{HandshakeResponse, SERVER_CAPABILITIES, greeting};
use super::packet::PacketIo;
use super::response::write_error;
use super::{Shared, proxy_protocol};
use crate::error::ExchangeError;

/// Number of queues for password checks, over which the sources are spread.
const SOURCE_QUEUES: usize = 64;
const DEFAULT_PLUGIN: &str = "caching_sha2_password";
/// MySQL's name for the user of a replica's threads.
const APPLIER_USER: &str = "system user";
/// AuthMoreData of caching_sha2_password.
const FAST_AUTH_SUCCESS: [u8; 2] = [1, 3];
const PERFORM_FULL_AUTHENTICATION: [u8; 2] = [1, 4];
const REQUEST_PUBLIC_KEY: u8 = 2;
/// The public key request of `sha256_password`.
const REQUEST_PUBLIC_KEY_SHA256: u8 = 1;

/// A client that has logged in.
pub struct LoggedIn {
    /// The negotiated capabilities.
    pub capabilities: CapabilityFlags,
    /// The login details for the session.
    pub login: Login,
    /// Whether the login was checked against outdated accounts.
    pub exemption: Exemption,
    /// The initial database.
    pub database: Option<String>,
    /// The compression that starts after the response to a new connection's login.
    pub compression: Option<Algorithm>,
    /// The stored hash of the password that the client has proved to know. It is empty if there is none.
    pub password_hash: Vec<u8>,
    pub attributes: Vec<(String, String)>,
}

/// A proxy that has answered the greeting.
pub struct Caller {
    pub hello: Hello,
    pub address: SocketAddr,
    /// Whether a load balancer has sent a PROXY protocol header for it.
    pub is_forwarded: bool,
}

/// The peer that has answered the server's handshake packet.
pub enum Greeted {
    Client(LoggedIn),
    Proxy(Caller),
}

/// Performs the handshake and authentication within `connect_timeout`. Sets `charset` to the client's as soon
/// as it is known.
///
/// # Errors
///
/// Fails if the login is rejected, or the client disconnects or times out.
pub async fn log_in(
    shared: &Shared,
    io: &mut PacketIo,
    connection: &ConnectionHandle,
    peer: SocketAddr,
    charset: &mut Charset,
) -> Result<Greeted, ExchangeError> {
    let login = connection.ended.run_until_cancelled(log_in_untimed(shared, io, connection, peer, charset));
    match shared.instance.client.timeout(connect_timeout(shared), login.boxed()).await {
        Some(result) => result.unwrap_or(Err(ExchangeError::Disconnected)),
        None if shared.instance.catalog.is_current() => Err(ExchangeError::Disconnected),
        None => Err(Error::SchemaOutOfDate.into()),
    }
}

/// Performs the handshake on the private port of the replication job. The secret user name replaces an
/// account, and is recorded nowhere. The traffic does not leave the machine, so it needs no TLS.
///
/// # Errors
///
/// Fails if the name is wrong, or the client disconnects or times out.
pub async fn log_in_applier(
    shared: &Shared,
    io: &mut PacketIo,
    connection: &ConnectionHandle,
    applier: &Applier,
) -> Result<LoggedIn, ExchangeError> {
    let mut offered = SERVER_CAPABILITIES;
    offered.remove(CapabilityFlags::CLIENT_SSL);
    io.write(&greeting(VERSION, connection.id, &random_nonce(), "mysql_native_password", offered));
    io.flush().await?;
    let packet = tokio::time::timeout(connect_timeout(shared), io.read()).await;
    let mut response = HandshakeResponse::decode(&packet.map_err(|_| ExchangeError::Disconnected)??)?;
    if !applier.admits(&response.user) {
        return Err(Error::BadHandshake.into());
    }
    response.user = APPLIER_USER.to_owned();
    let account = AccountName::new(APPLIER_USER, "");
    let authenticated =
        Authenticated { account, password_expired: false, connection_guard: None, password_hash: Vec::new() };
    let capabilities = response.capabilities & offered;
    Ok(logged_in(io, response, authenticated, capabilities, ""))
}

/// Returns the time that a client has for its login.
pub fn connect_timeout(shared: &Shared) -> Duration {
    Duration::from_secs(shared.instance.globals().get("connect_timeout").map_or(10, |value| value.as_u64()))
}

async fn log_in_untimed(
    shared: &Shared,
    io: &mut PacketIo,
    connection: &ConnectionHandle,
    peer: SocketAddr,
    charset: &mut Charset,
) -> Result<Greeted, ExchangeError> {
    let nonce = random_nonce();
    let algorithms = value_in(&shared.instance.globals(), lookup("protocol_compression_algorithms")?);
    // A proxy must know where each command ends.
    let algorithms = if io.is_proxied() { "uncompressed" } else { algorithms.as_str() };
    let mut offered = SERVER_CAPABILITIES | Algorithm::capabilities(algorithms);
    offered.set(CapabilityFlags::CLIENT_SSL, shared.tls.is_some());
    io.write(&greeting(VERSION, connection.id, &nonce, DEFAULT_PLUGIN, offered));
    io.flush().await?;
    let forwarded = forwarded_address(shared, io, peer).await?;
    let client = forwarded.unwrap_or(peer);
    let host = &host_name(client);
    connection.set_host(format!("{host}:{}", client.port()));
    let packet = io.read().await?;
    if let Some(hello) = Hello::decode(&packet).filter(|_| !io.is_proxied()) {
        connection.has_answered.store(true, Ordering::Relaxed);
        return Ok(Greeted::Proxy(Caller { hello, address: peer, is_forwarded: forwarded.is_some() }));
    }
    let mut response = HandshakeResponse::decode(&packet)?;
    connection.has_answered.store(true, Ordering::Relaxed);
    if response.wants_tls {
        let Some(acceptor) = &shared.tls else { return Err(Error::BadHandshake.into()) };
        io.upgrade_to_tls(&super::tls::current(acceptor, &shared.instance.config.tls)).await?;
        response = HandshakeResponse::decode(&io.read().await?)?;
        if response.wants_tls {
            return Err(Error::BadHandshake.into());
        }
    }
    *charset = response.charset();
    check_transport(shared, io)?;
    let capabilities = response.capabilities & offered;
    let compression = Algorithm::negotiate(algorithms, response.capabilities, response.zstd_level)?;
    let exemption = Exemption::of_login(&shared.instance.catalog, &response.user, host).await?;
    let authenticated = authenticate(shared, io, &response, host, Some(nonce)).await?;
    connection.set_attributes(&response.attributes);
    let logged_in = logged_in(io, response, authenticated, capabilities, host);
    Ok(Greeted::Client(LoggedIn { compression, exemption, ..logged_in }))
}

fn check_transport(shared: &Shared, io: &PacketIo) -> Result<()> {
    let must_encrypt =
        shared.instance.globals().get("require_secure_transport").is_some_and(|value| value.is_on());
    if must_encrypt && !io.is_tls() { Err(Error::SecureTransportRequired) } else { Ok(()) }
}

/// Checks the login of a session that has logged in as `account` on another server. `is_sessions_password` recognizes
/// the stored hash of the password that it has used.
///
/// # Errors
///
/// Fails if the same login would be rejected now, or would match another account.
pub fn log_in_again(
    shared: &Shared,
    io: &PacketIo,
    response: HandshakeResponse,
    host: &str,
    account: &AccountName,
    is_sessions_password: impl Fn(&[u8]) -> bool,
) -> Result<LoggedIn> {
    check_transport(shared, io)?;
    let denied =
        || Error::AccessDenied { user: response.user.clone(), host: host.to_owned(), using_password: "YES" };
    let authenticated = if shared.instance.config.skip_grant_tables {
        without_grant_tables(host).filter(|root| root.account == *account).ok_or_else(denied)?
    } else {
        let schema = shared.instance.catalog.snapshot();
        let accounts = schema.accounts();
        let matched = accounts.find(&response.user, host);
        let matched =
            matched.filter(|found| found.name == *account && accounts.allows_login_from(found, host));
        let account = matched.ok_or_else(denied)?;
        let hash = [&account.auth]
            .into_iter()
            .chain(account.password_hashes())
            .find(|hash| is_sessions_password(hash));
        admit(shared, account, hash.ok_or_else(denied)?.clone(), &response, host, io, Arrival::Resumption)?
    };
    let capabilities = response.capabilities;
    Ok(logged_in(io, response, authenticated, capabilities, host))
}

/// Returns the client's address, if a trusted load balancer sends it before the first packet.
async fn forwarded_address(
    shared: &Shared,
    io: &mut PacketIo,
    peer: SocketAddr,
) -> std::io::Result<Option<SocketAddr>> {
    if !shared.instance.config.proxy_protocol_networks.iter().any(|network| network.contains(peer.ip())) {
        return Ok(None);
    }
    let source = io.read_proxy_header().await.inspect_err(|error| {
        if error.kind() == std::io::ErrorKind::InvalidData {
            tracing::warn!(%peer, %error, "connection rejected");
        }
    })?;
    Ok(source.map(|source| proxy_protocol::client_address(peer, source)))
}

/// Returns the host by which accounts match a client.
pub fn host_name(client: SocketAddr) -> String {
    match client.ip().to_canonical() {
        ip if ip.is_loopback() => "localhost".to_owned(),
        ip => ip.to_string(),
    }
}

fn logged_in(
    io: &PacketIo,
    response: HandshakeResponse,
    authenticated: Authenticated,
    capabilities: CapabilityFlags,
    host: &str,
) -> LoggedIn {
    let login = Login {
        user: response.user,
        account: authenticated.account,
        password_expired: authenticated.password_expired,
        connection_guard: authenticated.connection_guard,
        host: host.to_owned(),
        collation_id: response.collation_id,
        client_found_rows: capabilities.contains(CapabilityFlags::CLIENT_FOUND_ROWS),
        deprecate_eof: capabilities.contains(CapabilityFlags::CLIENT_DEPRECATE_EOF),
        interactive: capabilities.contains(CapabilityFlags::CLIENT_INTERACTIVE),
        tls: io.tls_session().map(|session| (session.version, session.cipher)),
    };
    LoggedIn {
        capabilities,
        login,
        exemption: Exemption::default(),
        database: response.database,
        compression: None,
        password_hash: authenticated.password_hash,
        attributes: response.attributes,
    }
}

/// Authenticates COM_CHANGE_USER. The client's response is for the original challenge, which is not retained,
/// so a new challenge is always sent.
///
/// # Errors
///
/// Fails if the login is rejected or the client disconnects.
pub async fn change_user(
    shared: &Shared,
    io: &mut PacketIo,
    connection: &ConnectionHandle,
    response: HandshakeResponse,
    host: &str,
) -> Result<LoggedIn, ExchangeError> {
    let capabilities = response.capabilities;
    let exemption = Exemption::of_login(&shared.instance.catalog, &response.user, host).await?;
    let authenticated = authenticate(shared, io, &response, host, None).await?;
    connection.set_attributes(&response.attributes);
    Ok(LoggedIn { exemption, ..logged_in(io, response, authenticated, capabilities, host) })
}

/// Runs `challenge` and records the result in the audit log.
async fn authenticate(
    shared: &Shared,
    io: &mut PacketIo,
    response: &HandshakeResponse,
    host: &str,
    nonce: Option<[u8; NONCE_BYTES]>,
) -> Result<Authenticated, ExchangeError> {
    let result = challenge(shared, io, response, host, nonce).await;
    let error = match &result {
        Ok(_) => 0,
        Err(ExchangeError::Sql(error)) => error.code(),
        Err(ExchangeError::Disconnected) => Error::BadHandshake.code(),
    };
    let written = shared.instance.add_audit_event(&Event {
        event: "login",
        user: &response.user,
        host,
        error,
        statement: None,
        is_change: false,
    });
    written.await;
    result
}

/// Finds the account and verifies the client's password. `nonce` is the challenge that `response.auth`
/// responds to.
async fn challenge(
    shared: &Shared,
    io: &mut PacketIo,
    response: &HandshakeResponse,
    host: &str,
    nonce: Option<[u8; NONCE_BYTES]>,
) -> Result<Authenticated, ExchangeError> {
    let access_denied = |auth_data: &[u8]| Error::AccessDenied {
        user: response.user.clone(),
        host: host.to_owned(),
        using_password: if is_empty(auth_data) { "NO" } else { "YES" },
    };
    let client_plugin = AuthPlugin::from_name(plugin_name(response)).ok();
    if shared.instance.config.skip_grant_tables {
        let root = without_grant_tables(host).ok_or_else(|| access_denied(&response.auth))?;
        let plugin = client_plugin.unwrap_or(AuthPlugin::CachingSha2Password);
        let (nonce, auth_data) = read_auth_data(io, response, plugin, nonce).await?;
        // Any password is accepted, but the client reads the OK packet only after its plugin's exchange.
        match plugin {
            _ if is_empty(&auth_data) => {}
            AuthPlugin::NativePassword => {}
            AuthPlugin::CachingSha2Password => io.write(&FAST_AUTH_SUCCESS),
            AuthPlugin::Sha256Password => {
                cleartext_password(shared, io, host, &nonce, auth_data.to_vec()).await?;
            }
        }
        return Ok(root);
    }
    let schema = shared.instance.catalog.snapshot();
    let accounts = schema.accounts();
    let matched = accounts.find(&response.user, host);
    if matched.is_some_and(|account| !accounts.allows_login_from(account, host)) {
        tracing::warn!(
            user = response.user,
            host,
            "login rejected: an administrative account without a password may connect only from localhost"
        );
    }
    let matched = matched.filter(|account| accounts.allows_login_from(account, host));
    // An unknown user goes through the same exchange as a user with a password and fails only at the end.
    let unknown = || {
        let mut unknown = Account::new(AccountName::new(&response.user, host));
        unknown.auth = vec![b'*'];
        unknown
    };
    let account = matched.cloned().unwrap_or_else(|| Arc::new(unknown()));
    // Without a password, the client need not have the account's plugin.
    if account.auth.is_empty()
        && nonce.is_some()
        && let Some(plugin) = client_plugin
    {
        let (_, auth_data) = read_auth_data(io, response, plugin, nonce).await?;
        shared.instance.failed_logins.record(&account.name, host, is_empty(&auth_data)).await?;
        return if is_empty(&auth_data) {
            Ok(admit(shared, &account, Vec::new(), response, host, io, Arrival::Login)?)
        } else {
            Err(access_denied(&auth_data).into())
        };
    }
    let (nonce, auth_data) = read_auth_data(io, response, account.plugin, nonce).await?;
    let verified = verify_password(shared, io, host, &account, &nonce, &auth_data).await?;
    let Some(account) = matched else { return Err(access_denied(&auth_data).into()) };
    shared.instance.failed_logins.record(&account.name, host, verified.is_some()).await?;
    let password_hash = verified.ok_or_else(|| access_denied(&auth_data))?;
    Ok(admit(shared, account, password_hash, response, host, io, Arrival::Login)?)
}

/// Returns the name of the plugin that a client has started with.
fn plugin_name(response: &HandshakeResponse) -> &str {
    response.plugin.as_deref().unwrap_or("mysql_native_password")
}

/// Returns a challenge and the client's answer to it by `plugin`. Sends a new challenge unless `response` holds
/// such an answer to `nonce`.
async fn read_auth_data(
    io: &mut PacketIo,
    response: &HandshakeResponse,
    plugin: AuthPlugin,
    nonce: Option<[u8; NONCE_BYTES]>,
) -> Result<([u8; NONCE_BYTES], Bytes), ExchangeError> {
    // A client that starts with a plugin other than the announced plugin sends no data, and awaits a new
    // challenge.
    let awaits_challenge =
        is_empty(&response.auth) && response.plugin.as_deref().is_some_and(|plugin| plugin != DEFAULT_PLUGIN);
    match nonce {
        Some(nonce) if plugin_name(response) == plugin.name() && !awaits_challenge => {
            Ok((nonce, Bytes::copy_from_slice(&response.auth)))
        }
        _ => switch_auth_plugin(io, plugin).await,
    }
}

/// Returns whether a client's authentication data stands for the empty password.
fn is_empty(auth_data: &[u8]) -> bool {
    matches!(auth_data, [] | [0])
}

/// Admits a client under `skip-grant-tables`. A password does not help other clients, because this mode checks no
/// privileges either.
fn without_grant_tables(host: &str) -> Option<Authenticated> {
    if host != "localhost" {
        tracing::warn!(
            host,
            "login rejected: skip-grant-tables admits only clients on the loopback interface"
        );
        return None;
    }
    let account = Account::root().name;
    Some(Authenticated {
        account,
        password_expired: false,
        connection_guard: None,
        password_hash: Vec::new(),
    })
}

/// An authenticated account.
struct Authenticated {
    account: AccountName,
    /// Whether the password has expired, so the session may only change it.
    password_expired: bool,
    connection_guard: Option<ConnectionGuard>,
    password_hash: Vec<u8>,
}

/// Applies the checks that follow password verification: account lock, TLS, password expiration and
/// connection limits.
fn admit(
    shared: &Shared,
    account: &Account,
    password_hash: Vec<u8>,
    response: &HandshakeResponse,
    host: &str,
    io: &PacketIo,
    arrival: Arrival,
) -> Result<Authenticated> {
    if account.locked {
        let user = &response.user;
        return Err(Error::AccountHasBeenLocked { user: user.clone(), host: host.to_owned() });
    }
    if let Err(reason) = shared.instance.check_tls(account, io.tls_session().as_ref()) {
        tracing::warn!(user = response.user, host, reason, "login rejected by the account's REQUIRE clause");
        let using_password = if account.auth.is_empty() { "NO" } else { "YES" };
        let user = response.user.clone();
        let host = host.to_owned();
        return Err(Error::AccessDenied { user, host, using_password });
    }
    let globals = shared.instance.globals();
    let lifetime_days = globals.get("default_password_lifetime").map_or(0, |days| days.as_u64());
    let password_expired = account.options.is_expired(lifetime_days, now_micros() / 1000);
    if password_expired
        && !response.capabilities.contains(CapabilityFlags::CLIENT_CAN_HANDLE_EXPIRED_PASSWORDS)
    {
        return Err(Error::MustChangePasswordLogin);
    }
    let connections_max = globals.get("max_user_connections").map_or(0, |max| max.as_u64());
    let connection_guard =
        shared.instance.account_limiter.connect(account, arrival, connections_max, Instant::now())?;
    Ok(Authenticated { account: account.name.clone(), password_expired, connection_guard, password_hash })
}

/// Sends an AuthSwitchRequest with a new challenge and reads the response.
async fn switch_auth_plugin(
    io: &mut PacketIo,
    plugin: AuthPlugin,
) -> Result<([u8; NONCE_BYTES], Bytes), ExchangeError> {
    let nonce = random_nonce();
    let out = io.begin_packet();
    out.push(0xfe);
    out.extend_from_slice(plugin.name().as_bytes());
    out.push(0);
    out.extend_from_slice(&nonce);
    out.push(0);
    io.end_packet();
    io.flush().await?;
    Ok((nonce, io.read().await?))
}

/// Returns the stored hash of the account's password that the client knows, which is empty if it needs none.
async fn verify_password(
    shared: &Shared,
    io: &mut PacketIo,
    host: &str,
    account: &Account,
    nonce: &[u8; NONCE_BYTES],
    auth_data: &Bytes,
) -> Result<Option<Vec<u8>>, ExchangeError> {
    if account.auth.is_empty() {
        return Ok(is_empty(auth_data).then(Vec::new));
    }
    match account.plugin {
        AuthPlugin::NativePassword => {
            let verify = |stored: &&Vec<u8>| {
                std::str::from_utf8(stored).is_ok_and(|stored| native_verify(stored, nonce, auth_data))
            };
            Ok(account.password_hashes().find(verify).cloned())
        }
        AuthPlugin::CachingSha2Password => {
            verify_caching_sha2(shared, io, host, account, nonce, auth_data).await
        }
        AuthPlugin::Sha256Password => {
            let password = cleartext_password(shared, io, host, nonce, auth_data.to_vec()).await?;
            let account = Account::clone(account);
            run_blocking(host, move || {
                account.password_hashes().find(|stored| verify(stored, &password)).cloned()
            })
            .await
        }
    }
}

async fn verify_caching_sha2(
    shared: &Shared,
    io: &mut PacketIo,
    host: &str,
    account: &Account,
    nonce: &[u8; NONCE_BYTES],
    auth_data: &Bytes,
) -> Result<Option<Vec<u8>>, ExchangeError> {
    if is_empty(auth_data) {
        return Ok(None);
    }
    let is_cached = |stored: &&Vec<u8>| shared.auth.verify_cached(stored, nonce, auth_data) == Some(true);
    if let Some(stored) = account.password_hashes().find(is_cached) {
        io.write(&FAST_AUTH_SUCCESS);
        return Ok(Some(stored.clone()));
    }
    io.write(&PERFORM_FULL_AUTHENTICATION);
    io.flush().await?;
    let packet = io.read().await?.to_vec();
    let password = cleartext_password(shared, io, host, nonce, packet).await?;
    let auth = Arc::clone(&shared.auth);
    let account = Account::clone(account);
    run_blocking(host, move || {
        account.password_hashes().find(|stored| auth.verify_full(stored, &password)).cloned()
    })
    .await
}

/// Returns the client's password, which is sent in cleartext over TLS and RSA-encrypted otherwise.
async fn cleartext_password(
    shared: &Shared,
    io: &mut PacketIo,
    host: &str,
    nonce: &[u8; NONCE_BYTES],
    mut data: Vec<u8>,
) -> Result<Vec<u8>, ExchangeError> {
    if !io.is_tls() {
        let requests_key = data == [REQUEST_PUBLIC_KEY] || data == [REQUEST_PUBLIC_KEY_SHA256];
        let key = if requests_key {
            shared.instance.rsa_key.get_or_substitute(shared.instance.catalog.is_current()).await?
        } else {
            shared.instance.rsa_key.get().await?
        };
        if requests_key {
            let out = io.begin_packet();
            out.push(1);
            out.extend_from_slice(key.public_pem.as_bytes());
            io.end_packet();
            io.flush().await?;
            data = io.read().await?.to_vec();
        }
        let nonce = *nonce;
        data = run_blocking(host, move || decrypt_password(&key, &nonce, &data)).await??;
    }
    if data.last() == Some(&0) {
        data.pop();
    }
    Ok(data)
}

/// Runs hashing or RSA on a blocking thread, because it takes milliseconds. Logins use at most half of the
/// CPUs, so that clients without an account cannot starve the others. Each login first waits behind the
/// logins from its own source, so that one host cannot fill the common queue.
async fn run_blocking<T: Send + 'static>(
    host: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, ExchangeError> {
    fn threads() -> Semaphore {
        Semaphore::new(std::thread::available_parallelism().map_or(1, usize::from).div_ceil(2))
    }
    static THREADS: LazyLock<Semaphore> = LazyLock::new(threads);
    static SOURCES: LazyLock<(RandomState, [Semaphore; SOURCE_QUEUES])> =
        LazyLock::new(|| (RandomState::new(), std::array::from_fn(|_| threads())));
    let queue = SOURCES.0.hash_one(source_of(host)) as usize % SOURCE_QUEUES;
    let _turn = SOURCES.1[queue].acquire().await;
    let permit = THREADS.acquire().await;
    let work = move || {
        let _permit = permit;
        work()
    };
    tokio::task::spawn_blocking(work).await.map_err(|e| Error::internal(e.to_string()).into())
}

/// Sends a login error in `charset` and closes the connection.
pub async fn reject(io: &mut PacketIo, error: &Error, charset: Charset) {
    write_error(io, error, charset);
    let _ = io.flush().await;
    io.shutdown().await;
}
