//! Resumes a session that has logged in on another link.
//!
//! This grants no more than logging in again: the account must still exist, match the client, be unlocked, have the
//! session's password and accept its TLS, and the limits on concurrent connections apply.

use std::sync::Arc;

use ahash::AHashMap;
use mysql_common::constants::CapabilityFlags;
use rutile_engine::instance::drain::Phase;
use rutile_engine::session::Session;
use rutile_engine::session::checkpoint::decide_commit;
use rutile_error::{Error, Result};
use rutile_monitor::audit::Event;
use rutile_proxy::protocol::ToProxy;

use super::{Opened, refusal};
use crate::Shared;
use crate::connection_state::proxied::{LoopEnd, Proxied};
use crate::connection_state::{ClientStatement, Conn};
use crate::handshake::HandshakeResponse;
use crate::login::{self, LoggedIn, connect_timeout, host_name};
use crate::packet::PacketIo;
use crate::params::BoundTypes;
use crate::proxy_link::login_record::{LoginRecord, SavedTls};
use crate::proxy_link::refused;
use crate::proxy_link::seal::COMMIT_KEY;
use crate::response::write_ok;

/// Resumes the session of `login`. If its last command has committed elsewhere, this also answers that. Returns
/// `None` if the session is refused or the link fails.
pub(crate) async fn resume(
    shared: &Arc<Shared>,
    io: PacketIo,
    opened: Opened,
    login: LoginRecord,
) -> Option<Conn> {
    let Opened { link, connection, .. } = opened;
    link.set_client_tls(login.tls.as_ref().map(SavedTls::restore));
    let prepared = async {
        let state = link.receive_state().await.map_err(|_| Error::QueryInterrupted)?;
        let mut entries = link.seal.verify_entries(state.entries)?;
        if shared.instance.drain.has_reached(Phase::Handover) {
            return Err(Error::ServerShutdown);
        }
        shared.instance.catalog.await_current().await?;
        let logged_in = check_login(shared, &io, &login, |hash| link.seal.fingerprint(hash))?;
        let mut result = None;
        if let Some(commit) = state.commit {
            let changes = link.seal.verify_entries(commit.changes)?;
            result = decide_commit(&shared.instance, &link.seal.verify(COMMIT_KEY, commit.record)?).await?;
            entries.extend(result.as_ref().map(|_| changes).unwrap_or_default());
        }
        Ok((logged_in, entries, result))
    };
    let prepared =
        connection.ended.run_until_cancelled(tokio::time::timeout(connect_timeout(shared), prepared)).await;
    let (logged_in, entries, result) =
        match prepared.and_then(std::result::Result::ok).unwrap_or(Err(Error::QueryInterrupted)) {
            Ok(prepared) => prepared,
            Err(error) => {
                shared.instance.disconnect(connection.id);
                audit(shared, &login, Some(&error)).await;
                link.end_with(refusal(&error, is_final(&error))).await;
                return None;
            }
        };

    connection.set_attributes(&login.attributes);
    let LoggedIn { capabilities, login: session_login, .. } = logged_in;
    let host = session_login.host.clone();
    let mut session = Session::new(Arc::clone(&shared.instance), connection, session_login);
    let restored = session.restore(entries).and_then(|statements| {
        let statements = restore_statements(&session, statements)?;
        session.admit(None).map(|()| statements)
    });
    audit(shared, &login, restored.as_ref().err()).await;
    let statements = match restored {
        Ok(statements) => statements,
        Err(error) => {
            session.close().await;
            link.end_with(refusal(&error, is_final(&error))).await;
            return None;
        }
    };
    let proxied = Some(Proxied::new(Arc::clone(&link), login));
    let mut conn = Conn { shared: Arc::clone(shared), io, session, capabilities, host, statements, proxied };
    let mut is_ready = link.send([ToProxy::Opened(())]).await.is_ok();
    // A checkpoint would discard the permit, so none may precede this response.
    if let Some(result) = result.filter(|_| is_ready) {
        is_ready = conn.skip_command().await;
        let ok = conn.session.recovered_ok(result);
        write_ok(&mut conn.io, capabilities, 0, &ok);
    }
    if !is_ready {
        conn.session.connection().mark_disconnected();
        conn.close(LoopEnd::Closed).await;
        return None;
    }
    Some(conn)
}

/// Returns whether all servers will refuse the session for the same reason.
fn is_final(error: &Error) -> bool {
    matches!(
        error,
        Error::AccessDenied { .. }
            | Error::AccountHasBeenLocked { .. }
            | Error::MustChangePasswordLogin
            | Error::SecureTransportRequired
            | Error::SpecificAccessDenied { .. }
            | Error::TableAccessDenied { .. }
            | Error::ServerOfflineMode
    )
}

async fn audit(shared: &Shared, login: &LoginRecord, error: Option<&Error>) {
    let host = host_name(login.client);
    let error = error.map_or(0, Error::code);
    let event =
        Event { event: "resume", user: &login.user, host: &host, error, statement: None, is_change: false };
    shared.instance.add_audit_event(&event).await;
}

/// Applies the checks of a login, with the fingerprint of the password in place of the password.
fn check_login(
    shared: &Shared,
    io: &PacketIo,
    login: &LoginRecord,
    fingerprint: impl Fn(&[u8]) -> String,
) -> Result<LoggedIn> {
    let response = HandshakeResponse {
        capabilities: CapabilityFlags::from_bits_truncate(login.capabilities),
        user: login.user.clone(),
        ..HandshakeResponse::default()
    };
    let is_sessions_password = |hash: &[u8]| fingerprint(hash) == login.password;
    let logged_in = login::log_in_again(
        shared,
        io,
        response,
        &host_name(login.client),
        &login.account,
        is_sessions_password,
    )?;
    // The session would otherwise be restricted without notice.
    if logged_in.login.password_expired && !login.is_password_expired {
        return Err(Error::MustChangePasswordLogin);
    }
    Ok(logged_in)
}

fn restore_statements(
    session: &Session,
    statements: Vec<(u32, Vec<u8>)>,
) -> Result<AHashMap<u32, ClientStatement>> {
    let mut restored = AHashMap::new();
    for (id, types) in statements {
        let params = session.prepared().peek(id).map_or(0, |prepared| prepared.params);
        let types = BoundTypes::restore(&types)
            .ok_or_else(|| refused("the types of a parameter cannot be restored"))?;
        restored.insert(
            id,
            ClientStatement { types, long_data: vec![None; params], ..ClientStatement::default() },
        );
    }
    Ok(restored)
}
