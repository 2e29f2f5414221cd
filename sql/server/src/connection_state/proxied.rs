//! A proxied session between its commands: its checkpoints and its end.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use ahash::AHashMap;
use bytes::Bytes;
use mysql_common::constants::CapabilityFlags;
use rutile_engine::session::Session;
use rutile_engine::session::checkpoint::{self, Mobility};
use rutile_proxy::protocol::{self, Checkpoint, ToProxy};

use super::{ClientStatement, Conn};
use crate::login::LoggedIn;
use crate::proxy_link::Link;
use crate::proxy_link::login_record::{LoginRecord, SavedTls};

/// The way in which the command loop of a connection has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LoopEnd {
    /// The session is over.
    Closed,
    /// The server is stopping, and has begun no command since its last response.
    Drained,
}

/// The state of a connection that a proxy relays.
pub(crate) struct Proxied {
    link: Arc<Link>,
    login: LoginRecord,
    /// Whether the proxy lacks the current `login`.
    is_login_new: bool,
    /// Whether a prepared statement has a cursor or long data.
    has_pinned_statement: bool,
    /// The mobility that the last checkpoint has reported.
    pub mobility: Mobility,
    /// The default database, and the server that the proxy takes for its home.
    home: (Option<String>, u64),
    write_timeout: Duration,
}

impl Proxied {
    pub(crate) fn new(link: Arc<Link>, login: LoginRecord) -> Box<Proxied> {
        let mobility = Mobility::Pinned;
        Box::new(Proxied {
            link,
            login,
            is_login_new: true,
            has_pinned_statement: false,
            mobility,
            home: (None, 0),
            write_timeout: Duration::ZERO,
        })
    }

    /// Returns the state of a connection whose client has just logged in.
    pub fn logged_in(link: Arc<Link>, id: u64, client: SocketAddr, logged_in: &LoggedIn) -> Box<Proxied> {
        let login = LoginRecord {
            id,
            client,
            user: logged_in.login.user.clone(),
            account: logged_in.login.account.clone(),
            password: link.seal.fingerprint(&logged_in.password_hash),
            is_password_expired: logged_in.login.password_expired,
            capabilities: logged_in.capabilities.bits(),
            tls: link.client_tls().map(SavedTls::of),
            attributes: logged_in.attributes.clone(),
        };
        Proxied::new(link, login)
    }

    /// Replaces the login after COM_CHANGE_USER.
    pub fn change_user(&mut self, logged_in: &LoggedIn) {
        let changed = Proxied::logged_in(Arc::clone(&self.link), self.login.id, self.login.client, logged_in);
        self.login = changed.login;
        self.is_login_new = true;
    }

    /// Records the state of a prepared statement after a command for it.
    pub fn on_statement_command(&mut self, session: &Session, id: u32, statement: &ClientStatement) {
        self.has_pinned_statement |= statement.is_pinned();
        session.save_bound_types(id, statement.types.save());
    }

    /// Returns the frame that reports a new home of the session's database.
    fn new_home(&mut self, session: &Session) -> Option<ToProxy> {
        let catalog = &session.instance().catalog;
        let home = session.database().and_then(|database| catalog.home_of(database));
        let servers = home.as_ref().map(|_| catalog.peers().sql_addresses()).unwrap_or_default();
        // A server that has just restarted can be listed twice, so this one goes first.
        let server = match home {
            Some(home) if home.is_local => catalog.peers().id(),
            Some(home) => {
                servers.iter().find(|(_, address)| *address == home.sql_address).map_or(0, |(id, _)| *id)
            }
            None => 0,
        };
        let (_, reported) =
            std::mem::replace(&mut self.home, (session.database().map(str::to_owned), server));
        (server != reported).then_some(ToProxy::Home(server))
    }

    /// Returns the end of a response with the session's changes.
    fn checkpoint(&mut self, session: &Session, output: Bytes) -> Checkpoint {
        let checkpoint::Checkpoint { mobility, asks_for_permits, is_complete, changes } =
            session.checkpoint(self.has_pinned_statement);
        let mut changes = self.link.seal.sign_entries(changes);
        if std::mem::take(&mut self.is_login_new) || is_complete {
            changes.push(self.link.seal.sign_login(&self.login));
        }
        self.mobility = mobility;
        let mobility = match mobility {
            Mobility::Free => protocol::Mobility::Free,
            Mobility::InTransaction => protocol::Mobility::InTransaction,
            Mobility::Pinned => protocol::Mobility::Pinned,
        };
        Checkpoint {
            output,
            answered: self.link.end_command(),
            mobility: mobility.into(),
            asks_for_permits,
            is_complete,
            changes,
            write_timeout_s: self.write_timeout.as_secs(),
        }
    }

    /// Waits for the start of the next command, and meanwhile reports what others change. Cancel-safe only if the link
    /// then ends.
    pub async fn await_command(&mut self, session: &Session) {
        let link = Arc::clone(&self.link);
        loop {
            tokio::select! {
                biased;
                () = link.refresh.notified() => {}
                () = link.readable() => return,
            }
            let mobility = self.mobility;
            let checkpoint = self.checkpoint(session, Bytes::new());
            let has_changed = !checkpoint.changes.is_empty() || self.mobility != mobility;
            let frames = self
                .new_home(session)
                .into_iter()
                .chain(has_changed.then_some(ToProxy::Checkpoint(checkpoint)));
            if link.send(frames).await.is_err() {
                return;
            }
        }
    }

    fn update_login(&mut self, session: &mut Session, capabilities: CapabilityFlags) {
        let login = &mut self.login;
        if let Some(hash) = session.take_changed_password() {
            login.password = self.link.seal.fingerprint(&hash);
            self.is_login_new = true;
        }
        let current = (capabilities.bits(), session.has_expired_password());
        if current != (login.capabilities, login.is_password_expired) {
            (login.capabilities, login.is_password_expired) = current;
            self.is_login_new = true;
        }
    }

    fn update_pins(&mut self, statements: &AHashMap<u32, ClientStatement>) {
        self.has_pinned_statement =
            self.has_pinned_statement && statements.values().any(ClientStatement::is_pinned);
    }
}

impl Conn {
    /// Sends the rest of the last response, together with the state after it. The client therefore never sees the end
    /// of a response that its proxy takes for unanswered.
    pub(crate) async fn send_checkpoint(&mut self) -> io::Result<()> {
        // The login record has the host, and the others belong to the server.
        let Conn { io, session, capabilities, statements, proxied, host: _, shared: _ } = self;
        let Some(proxied) = proxied else { return Ok(()) };
        proxied.update_login(session, *capabilities);
        proxied.update_pins(statements);
        proxied.write_timeout = io.limits.write_timeout;
        let output = io.take_end_of_response().await?;
        let is_same_database = proxied.home.0.as_deref() == session.database();
        let home = if is_same_database { None } else { proxied.new_home(session) };
        let frames = home.into_iter().chain([ToProxy::Checkpoint(proxied.checkpoint(session, output))]);
        io.limits.run(io.limits.write_timeout, proxied.link.send(frames)).await
    }

    /// Closes the connection and its session.
    pub(crate) async fn close(mut self, end: LoopEnd) {
        let Some(link) = self.proxied.take().map(|proxied| proxied.link) else {
            self.io.shutdown().await;
            return self.session.close().await;
        };
        let is_recoverable_elsewhere =
            self.session.has_undetermined_commit() && link.has_recoverable_commit();
        if end == LoopEnd::Drained {
            // KILL finds the session here until another server has it.
            link.end_with(ToProxy::Leave(())).await;
            self.session.close().await;
        } else if self.session.connection().is_disconnected() || is_recoverable_elsewhere {
            // The proxy takes this for a crash.
            link.shut_down().await;
            self.session.close().await;
        } else {
            let _ = self.io.flush().await;
            tokio::join!(self.session.close(), link.close());
        }
    }
}
