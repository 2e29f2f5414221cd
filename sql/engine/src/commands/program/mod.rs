//! Execution of stored programs. `docs/internals/stored-programs.md` describes the design.
//!
//! | Module | Subject |
//! |---|---|
//! | `compiled` | A parsed program with the types of its variables, its bound expressions and its plans |
//! | `environment` | The frame and the settings with which a program runs |
//! | `interpreter` | Instructions, cursors and handlers |
//! | `diagnostics` | SIGNAL, RESIGNAL and GET DIAGNOSTICS |
//! | `call` | CALL and events, which use the session's transaction as a client would |
//! | `nested` | Functions and triggers, which run inside a statement |

pub(crate) mod call;
mod compiled;
pub(crate) mod diagnostics;
mod environment;
mod interpreter;
mod nested;

use std::sync::Arc;

use mysql_common::constants::StatusFlags;
use rutile_base::Reservation;
use rutile_types::Charset;
use tokio::sync::mpsc;

pub(crate) use self::compiled::ProgramCache;
use self::diagnostics::Diagnostics;
use self::interpreter::ScalarContexts;
use crate::runner::ResultSet;

/// A complete result set of a statement in a procedure.
pub struct ProcedureResult {
    pub result: ResultSet,
    pub status: StatusFlags,
    pub warnings: u16,
    /// `character_set_results` with the id of its collation.
    pub charset: Option<(Charset, u16)>,
    /// Accounts for the rows until they are sent.
    pub reservation: Reservation,
}

/// The destination of the result sets of procedures.
#[derive(Default)]
pub enum ResultSink {
    /// The client cannot receive several results, so a result set is an error.
    #[default]
    Refused,
    Client(mpsc::Sender<ProcedureResult>),
    /// The session runs an event.
    Discarded,
}

/// The state of a session that only stored programs use.
pub(crate) struct ProgramState {
    cache: Arc<ProgramCache>,
    pub sink: ResultSink,
    diagnostics: Diagnostics,
    contexts: Option<ScalarContexts>,
}

impl ProgramState {
    pub(crate) fn new(cache: Arc<ProgramCache>) -> ProgramState {
        ProgramState {
            cache,
            sink: ResultSink::default(),
            diagnostics: Diagnostics::default(),
            contexts: None,
        }
    }
}
