//! Batches the lock requests of a procedure that inserts many rows in one transaction.
//!
//! Within a batch, the transaction defers its write locks and duplicate checks. They are taken with one request per
//! region before anything can observe their absence. If that fails, the procedure returns to the start of the batch
//! and repeats it with ordinary locking, so it waits or fails at the same statement as without batching.

use std::sync::atomic::Ordering;

use rutile_client::Savepoint;
use rutile_expr::context::UserVars;
use rutile_expr::types::Datum;
use rutile_parser::ast::{IntoClause, Operation, Program, SetItem, Statement};

use super::interpreter::{Activation, CursorPosition};
use crate::session::Session;
use crate::transaction::WRITES_BEFORE_DEFERRAL;

/// Maximum number of `INSERT` statements in a batch. As many run unbatched before the first batch and after a failed
/// one, which ensures progress.
const INSERTS_MAX: usize = WRITES_BEFORE_DEFERRAL;
/// Maximum number of instructions in a batch. A loop that polls for another session must not leave its rows unlocked.
const INSTRUCTIONS_MAX: usize = 16 * INSERTS_MAX;

/// The batching state of one run of a program.
#[derive(Default)]
pub(super) struct InsertBatcher {
    /// Number of `INSERT` statements since the last instruction that could not be batched.
    streak: usize,
    batch: Option<Box<Batch>>,
}

/// An open batch, with the state at its start.
struct Batch {
    inserts: usize,
    instructions: usize,
    /// The first instruction, which is an `INSERT` and therefore resets the diagnostics area.
    position: usize,
    savepoint: Savepoint,
    values: Vec<Datum>,
    cursors: Vec<Option<CursorPosition>>,
    user_vars: UserVars,
    last_insert_id: u64,
    row_count: i64,
    found_rows: u64,
}

/// The role of an instruction in a batch.
#[derive(PartialEq, Eq)]
enum Role {
    Insert,
    /// A [`Batch`] can undo its effects. The runner ends the batch before a plan that has others, or reads a table.
    Repeatable,
    Barrier,
}

fn role(program: &Program, position: usize) -> Role {
    match program.instructions.get(position).map(|instruction| &instruction.operation) {
        Some(Operation::Execute { fragment }) => match &*program.fragments[*fragment].statement {
            Statement::Insert(_) => Role::Insert,
            Statement::Query(query) if matches!(query.into, Some(IntoClause::Vars(_))) => Role::Repeatable,
            Statement::Set(items) if items.iter().all(|item| matches!(item, SetItem::User { .. })) => {
                Role::Repeatable
            }
            _ => Role::Barrier,
        },
        Some(
            Operation::Set { .. }
            | Operation::Jump { .. }
            | Operation::JumpUnless { .. }
            | Operation::Switch { .. }
            | Operation::Fetch { .. },
        ) => Role::Repeatable,
        _ => Role::Barrier,
    }
}

impl InsertBatcher {
    /// Accounts for the instruction at `position`, which may start a batch. Returns false if
    /// [`InsertBatcher::finish`] must be called before it runs.
    pub fn admit(&mut self, session: &Session, activation: &Activation<'_>, position: usize) -> bool {
        let role = role(activation.program(), position);
        if let Some(batch) = &mut self.batch {
            batch.inserts += usize::from(role == Role::Insert);
            batch.instructions += 1;
            if role == Role::Barrier
                || !session.txn.open.as_ref().is_some_and(|open| open.defers_write_locks())
            {
                self.streak = 0;
                return false;
            }
            return batch.inserts <= INSERTS_MAX && batch.instructions <= INSTRUCTIONS_MAX;
        }
        match role {
            Role::Insert if self.streak >= INSERTS_MAX => {
                self.batch = Batch::begin(session, activation, position)
            }
            Role::Insert => self.streak += 1,
            Role::Repeatable => {}
            Role::Barrier => self.streak = 0,
        }
        true
    }

    /// Like [`InsertBatcher::finish`], after an error or a warning. A loop that often raises one is not batched.
    pub async fn interrupt(
        &mut self,
        session: &mut Session,
        activation: &mut Activation<'_>,
    ) -> Option<usize> {
        self.streak = 0;
        self.finish(session, activation).await
    }

    /// Ends the open batch by taking its locks. If that fails, undoes the batch and returns the position at which
    /// the program must continue.
    pub async fn finish(&mut self, session: &mut Session, activation: &mut Activation<'_>) -> Option<usize> {
        let (batch, open) = (self.batch.take()?, session.txn.open.as_ref()?);
        // An error other than a conflict occurs again when the statements are repeated, and is reported then.
        open.take_deferred_locks().await.err()?;
        open.undo_deferred_writes(batch.savepoint).await;
        self.streak = 0;
        activation.restore(batch.values, &batch.cursors);
        let frame = &mut session.frame;
        frame.user_vars.restore(batch.user_vars);
        frame.state.last_insert_id.store(batch.last_insert_id, Ordering::Relaxed);
        (frame.row_count, frame.found_rows) = (batch.row_count, batch.found_rows);
        Some(batch.position)
    }
}

impl Batch {
    /// Starts a batch, if the program is a procedure or event in a pessimistic transaction of its session.
    fn begin(session: &Session, activation: &Activation<'_>, position: usize) -> Option<Box<Batch>> {
        let (frame, txn) = (&session.frame, &session.txn);
        let open = txn.open.as_ref().filter(|_| frame.invocation.is_none() && txn.xa.is_none())?;
        Some(Box::new(Batch {
            savepoint: open.started_transaction()?.batch_write_locks()?,
            inserts: 1,
            instructions: 1,
            position,
            values: activation.values.clone(),
            cursors: activation.cursor_positions(),
            user_vars: frame.user_vars.snapshot(),
            last_insert_id: frame.state.last_insert_id.load(Ordering::Relaxed),
            row_count: frame.row_count,
            found_rows: frame.found_rows,
        }))
    }
}
