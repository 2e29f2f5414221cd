//! A write between its proposal and its outcome.
//!
//! The proposer of a write holds latches and in-flight locks, which make readers wait for the write. When the
//! outcome is unknown they are released, although the next leader may apply the entry. From then on, this peer
//! must not be treated as the leader of that term. A thread that has failed or stopped cannot publish the loss
//! of leadership, so the write's callback records it.
//!
//! The proposer releases its locks only after the callback has been called or dropped, and thus after the
//! term is abandoned. A reader looks at the locks first, and then validates its request or asks for the
//! peer's status. So it finds either the lock or the abandoned term.

use std::sync::Arc;

use crate::api::{RegionResult, WriteCallback};
use crate::registry::{RegionHandle, Registry};

/// Abandons the term of a write before its proposer can learn that the outcome is unknown.
pub(super) struct ProposedWrite {
    registry: Arc<Registry>,
    handle: Arc<RegionHandle>,
    term: u64,
    callback: Option<WriteCallback>,
}

impl ProposedWrite {
    /// Wraps the callback of a write that is proposed in `term`. Dropping the result counts as an unknown
    /// outcome.
    pub(super) fn wrap(
        registry: &Arc<Registry>,
        handle: Arc<RegionHandle>,
        term: u64,
        callback: WriteCallback,
    ) -> WriteCallback {
        let write = ProposedWrite { registry: Arc::clone(registry), handle, term, callback: Some(callback) };
        Box::new(move |result| write.finish(result))
    }

    fn finish(mut self, result: RegionResult<()>) {
        if result.as_ref().is_err_and(|error| error.undetermined_result.is_some()) {
            self.registry.abandon_term(&self.handle, self.term);
        }
        if let Some(callback) = self.callback.take() {
            callback(result);
        }
    }
}

impl Drop for ProposedWrite {
    fn drop(&mut self) {
        // The callback, and whatever it holds, is dropped after this.
        if self.callback.is_some() {
            self.registry.abandon_term(&self.handle, self.term);
        }
    }
}
