//! The statements that enter the [audit log](rutile_monitor::audit), and their text there.

use bytes::Bytes;
use rutile_auth::GlobalPrivilege as Global;
use rutile_ddl::mysql_tables;
use rutile_error::Error;
use rutile_monitor::audit::{Event, STATEMENT_BYTES_MAX, shortened};
use rutile_parser::ast::{Admin, SetItem, Statement, Undo, VarScope};
use rutile_parser::lexer::tokenize;
use rutile_parser::text::secrets;
use rutile_parser::{Digest, ParseOptions};

use super::accounts::grant_tables::GrantDeletion;
use crate::runner::Frame;

/// The session variables that hide a session's changes from replicas or from triggers.
const AUDITED_SESSION_VARIABLES: [&str; 2] = ["rutile_triggers", "sql_log_bin"];
/// Length to which the literals of a long statement are shortened.
const TOKEN_BYTES_MAX: usize = 512;

/// The audit class of a statement.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Audit {
    /// It concerns only the account or its sessions, and is subject to the account's rate limit.
    Limited,
    /// It is an administrative change, and is always written if it succeeds.
    Change,
}

fn is_global(scope: Option<VarScope>) -> bool {
    matches!(scope, Some(VarScope::Global | VarScope::Persist | VarScope::PersistOnly))
}

impl Audit {
    /// Returns `None` if the statement is not audited. Has no default arm, so that a new statement does not
    /// compile until that is decided.
    pub(super) fn of(statement: &Statement, frame: &Frame) -> Option<Audit> {
        use Statement as S;
        let is_change = match statement {
            S::Set(items) => return items.iter().filter_map(Audit::of_assignment).max(),
            S::Kill(_) => return Some(Audit::of_kill(frame)),
            S::AlterUser(_) | S::SetPassword(_) | S::SetDefaultRole { .. } => {
                let may_change_others =
                    frame.identity.security_context().has_any_global(&[Global::CREATE_USER]);
                return Some(if may_change_others { Audit::Change } else { Audit::Limited });
            }
            S::CreateUser(_) | S::DropUser { .. } | S::RenameUser(_) => true,
            S::CreateRole { .. } | S::DropRole { .. } | S::ResourceGroup(_) => true,
            S::Grant(_) | S::Revoke(_) | S::GrantRoles { .. } | S::RevokeRoles { .. } => true,
            S::Flush { .. } | S::Binlog(_) | S::Backup(_) | S::Shutdown | S::Replica(_) => true,
            S::RotateMasterKey | S::ResetPersist { .. } | S::SpatialSystem(_) => true,
            S::RecycleBin(_) | S::SplitTable(_) => true,
            S::Delete(_) => GrantDeletion::of(statement, frame).is_some(),
            // These tables include the slow query log and the statement summaries.
            S::TruncateTable(name) => {
                let database = name.schema.as_deref().or(frame.database.as_deref())?;
                [mysql_tables::DATABASE, "performance_schema"]
                    .iter()
                    .any(|system| frame.name_case().same_database(database, system))
            }
            S::SetTransaction(set) => is_global(set.scope),
            S::SetResourceGroup { connections, .. } => !connections.is_empty(),
            S::Bind(bind) => bind.global,
            S::LockInstance { lock } => *lock,
            S::Undo(undo) => matches!(**undo, Undo::Apply { .. }),
            S::Admin(Admin::Jobs { .. }) => true,
            S::Admin(Admin::Upgrade { finalize }) => *finalize,
            // An import also reports its progress with this statement.
            S::Admin(Admin::Import { end, .. }) => end.is_some(),
            S::Admin(Admin::Check { .. }) | S::Analyze(_) | S::TableMaintenance { .. } => false,
            S::Query(_) | S::Insert(_) | S::Update(_) | S::LoadData(_) | S::Explain(_) | S::Do(_) => false,
            S::CreateDatabase(_) | S::AlterDatabase(_) | S::DropDatabase(_) | S::CreateClone(_) => false,
            S::CreateTable(_) | S::AlterTable(_) | S::DropTable(_) | S::RenameTable(_) => false,
            S::CreateIndex(_) | S::DropIndex(_) | S::CreateView(_) | S::DropView(_) => false,
            S::CreateRoutine(_) | S::AlterRoutine { .. } | S::CreateTrigger(_) => false,
            S::CreateEvent(_) | S::AlterEvent(_) | S::DropProgram { .. } => false,
            S::Begin(_) | S::Commit(_) | S::Rollback(_) | S::Xa(_) => false,
            S::Savepoint(_) | S::RollbackTo(_) | S::ReleaseSavepoint(_) => false,
            S::LockTables(_) | S::UnlockTables | S::Handler(_) | S::SetRole(_) | S::Use(_) => false,
            S::Prepare { .. } | S::Execute { .. } | S::Deallocate { .. } | S::Call(_) => false,
            S::Signal(_) | S::GetDiagnostics(_) | S::Empty => false,
            S::Show(_) | S::Describe { .. } | S::Help(_) => false,
        };
        is_change.then_some(Audit::Change)
    }

    fn of_assignment(item: &SetItem) -> Option<Audit> {
        let SetItem::System { scope, name, .. } = item else { return None };
        if is_global(*scope) {
            return Some(Audit::Change);
        }
        AUDITED_SESSION_VARIABLES
            .iter()
            .any(|audited| name.eq_ignore_ascii_case(audited))
            .then_some(Audit::Limited)
    }

    /// Returns how a KILL by this account is audited. Any account can kill its own connections.
    pub(crate) fn of_kill(frame: &Frame) -> Audit {
        if frame.identity.security_context().is_connection_admin() { Audit::Change } else { Audit::Limited }
    }

    /// Records a statement that was parsed with `options`, and its outcome.
    pub(crate) async fn record(
        self,
        frame: &Frame,
        text: &[u8],
        options: ParseOptions,
        error: Option<&Error>,
    ) {
        self.add(frame, "statement", &audited_text(text, options), error).await;
    }

    async fn add(self, frame: &Frame, event: &'static str, statement: &str, error: Option<&Error>) {
        let written = frame.instance().add_audit_event(&Event {
            event,
            user: &frame.state.user,
            host: &frame.state.host,
            error: error.map_or(0, Error::code),
            statement: Some(statement),
            is_change: self == Audit::Change,
        });
        written.await;
    }
}

/// Records a change that the running statement has made, as a generated statement. The client's text need not
/// show it, because that may use variables, parameters or conditions.
pub(super) async fn record_effect(frame: &Frame, statement: &str) {
    let text = audited_text(statement.as_bytes(), ParseOptions::default());
    Audit::Change.add(frame, "effect", &text, None).await;
}

/// Returns the text of a statement, or its digest text if it may hold values of rows and the server has a
/// master key. The audit log is not encrypted.
pub(super) fn without_row_values(statement: &Statement, text: &Bytes, options: ParseOptions) -> Bytes {
    let may_hold_values = match statement {
        Statement::SplitTable(_) | Statement::Bind(_) => true,
        Statement::Set(items) => items.iter().any(|item| !matches!(item, SetItem::System { .. })),
        _ => false,
    };
    if may_hold_values && rutile_base::encryption::is_enabled() {
        return Digest::new(text, options).text().into();
    }
    text.clone()
}

/// Returns a statement without its secrets. A long one also loses its comments, its repeated spaces and the
/// middle of long literals, so that they cannot displace the rest from an event.
fn audited_text(text: &[u8], options: ParseOptions) -> String {
    let text = secrets::redact(text, options);
    if text.len() <= STATEMENT_BYTES_MAX {
        return String::from_utf8_lossy(&text).into_owned();
    }
    let mut compact = String::new();
    let mut previous_end = 0;
    for token in tokenize(&text, options) {
        if token.start > previous_end && !compact.is_empty() {
            compact.push(' ');
        }
        compact
            .push_str(&shortened(&String::from_utf8_lossy(&text[token.start..token.end]), TOKEN_BYTES_MAX));
        previous_end = token.end;
    }
    compact
}
