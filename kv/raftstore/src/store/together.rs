//! Lets the writes of one transaction to several regions share a round of the store thread, and thus one write to
//! the log and one message to each follower. Otherwise the first proposal would wake the thread, and the others
//! would miss its round.
//!
//! Holding a proposal back is no different from a preemption of its thread, so no ordering depends on this.

use std::cell::RefCell;

use crossbeam_channel::Sender;

use crate::messages::StoreMsg;

/// The proposals for each store thread.
type Held = Vec<(Sender<StoreMsg>, Vec<StoreMsg>)>;

thread_local! {
    /// `Some` within [`propose_together`].
    static HELD: RefCell<Option<Held>> = const { RefCell::new(None) };
}

/// Sends the held proposals, even after a panic, and restores those of an outer call.
struct Release(Option<Held>);

impl Drop for Release {
    fn drop(&mut self) {
        for (sender, proposals) in HELD.replace(self.0.take()).unwrap_or_default() {
            let _ = sender.send(StoreMsg::Together(proposals));
        }
    }
}

/// Calls `f`, and passes the writes that it has proposed to each store thread at once. `f` must not block until
/// one of them completes.
pub fn propose_together<T>(f: impl FnOnce() -> T) -> T {
    let _release = Release(HELD.replace(Some(Vec::new())));
    f()
}

/// Sends a proposal to its store thread, at the end of [`propose_together`] if that is running.
pub(super) fn send(sender: &Sender<StoreMsg>, proposal: StoreMsg) {
    HELD.with_borrow_mut(|held| {
        let Some(held) = held else { return drop(sender.send(proposal)) };
        match held.iter_mut().find(|(other, _)| other.same_channel(sender)) {
            Some((_, proposals)) => proposals.push(proposal),
            None => held.push((sender.clone(), vec![proposal])),
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_thread_gets_one_message_at_the_end() {
        let (first, first_queue) = crossbeam_channel::bounded(4);
        let (second, second_queue) = crossbeam_channel::bounded(4);
        propose_together(|| {
            for sender in [&first, &second, &first] {
                send(sender, StoreMsg::Probe);
            }
            assert!(first_queue.is_empty() && second_queue.is_empty());
        });
        assert!(matches!(first_queue.try_recv(), Ok(StoreMsg::Together(all)) if all.len() == 2));
        assert!(matches!(second_queue.try_recv(), Ok(StoreMsg::Together(all)) if all.len() == 1));
        send(&first, StoreMsg::Probe);
        assert!(matches!(first_queue.try_recv(), Ok(StoreMsg::Probe)));
    }
}
