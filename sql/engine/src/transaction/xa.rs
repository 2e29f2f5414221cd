//! The states of a session's XA transaction branch (MySQL manual, "XA Transaction States").

use crate::xa::{AttachedBranch, Claim};
use rutile_error::{Error, Result};
use rutile_parser::ast::Xid;

/// The XA transaction branch of a session.
pub struct XaBranch {
    pub(crate) xid: Xid,
    pub(crate) state: XaState,
    /// The value of `xa_detach_on_prepare`.
    pub(crate) detaches: bool,
    /// Keeps other sessions from starting the same XID.
    pub(crate) _claim: Claim<Vec<u8>>,
}

/// The state of a branch. Its work is in the session's open transaction while it is `Active` or `Idle`.
pub(crate) enum XaState {
    Active,
    /// After XA END.
    Idle,
    /// After XA PREPARE, if `xa_detach_on_prepare` is off.
    Prepared(Box<AttachedBranch>),
    /// The branch was rolled back as a deadlock victim, and waits for XA ROLLBACK.
    RollbackOnly,
}

impl XaBranch {
    /// Returns the error for a statement that the current state does not allow.
    pub(crate) fn wrong_state(&self) -> Error {
        let state = match self.state {
            XaState::Active => "ACTIVE",
            XaState::Idle => "IDLE",
            XaState::Prepared(_) => "PREPARED",
            XaState::RollbackOnly => "ROLLBACK ONLY",
        };
        Error::XaWrongState { state }
    }

    /// Checks that a statement may use tables, of which some are temporary if `has_temporary` is set.
    pub(crate) fn check_table_access(&self, has_temporary: bool) -> Result<()> {
        match self.state {
            XaState::Active if has_temporary && self.detaches => Err(Error::XaTemporaryTable),
            XaState::Active => Ok(()),
            XaState::RollbackOnly => Err(Error::XaDeadlock),
            XaState::Idle | XaState::Prepared(_) => Err(self.wrong_state()),
        }
    }
}
