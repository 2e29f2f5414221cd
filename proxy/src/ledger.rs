//! The ledger of a session: what the proxy holds in order to continue it on another server. It does no I/O.
//!
//! **Invariant:** [`Ledger::resumption`] returns something only if the entries are the session's state before the
//! first unanswered command, the ledger has all unanswered input, the client has seen no part of its responses, and
//! that input has had no lasting effect other than the commit in the permit.

use std::collections::HashMap;
use std::io;

use bytes::{Buf, Bytes, BytesMut};

use crate::frames::{shrink_if_empty, violation};
use crate::protocol::{
    Checkpoint, Commit, DATA_BYTES_MAX, Entry, INPUT_WINDOW_BYTES, LOGIN_KEY, Mobility, Permit, Resume,
    STATE_BYTES_MAX,
};

/// Maximum size of a command that can be sent again.
const REPLAY_BYTES_MAX: usize = 1 << 20;
/// Number of times that a command is sent again after its server was lost. It may have caused the crash.
const REPLAYS_MAX: u32 = 1;
/// The memory that an entry takes besides its key and value.
const ENTRY_OVERHEAD_BYTES: usize = 48;

/// The reason why a link has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ending {
    /// The server has begun no command since the last checkpoint.
    Orderly,
    /// The server may have begun any command that it was sent.
    Broken,
}

/// The progress of the first unanswered command, as far as the proxy knows.
#[derive(Default)]
enum Progress {
    /// It has had no lasting effect.
    #[default]
    Unpermitted,
    /// It has taken effect if this transaction has committed.
    Committing(Commit),
    /// It may have taken effect, or the client has seen a part of its response, or its input is gone.
    Unrecoverable,
}

/// See the module's documentation. Offsets count the client's input from the start of the current link.
#[derive(Default)]
pub struct Ledger {
    entries: HashMap<Vec<u8>, Vec<u8>>,
    entry_bytes: usize,
    /// From the last checkpoint; `None` during the login.
    mobility: Option<Mobility>,
    asks_for_permits: bool,
    is_killed: bool,
    progress: Progress,
    /// The number of times that the first unanswered command has been sent again.
    replays: u32,
    /// The input from `start` on.
    input: BytesMut,
    start: u64,
    /// The end of the answered commands.
    answered: u64,
    /// The end of the input that the server has read.
    read: u64,
    sent: u64,
}

impl Ledger {
    pub fn is_logged_in(&self) -> bool {
        self.mobility.is_some()
    }

    /// Returns what the session would lose if it moved at its last checkpoint.
    pub fn mobility(&self) -> Mobility {
        self.mobility.filter(|_| !self.is_killed).unwrap_or(Mobility::Pinned)
    }

    /// Returns whether the session can move now without losing anything.
    pub fn is_idle_and_free(&self) -> bool {
        self.mobility() == Mobility::Free
            && self.received() == self.answered
            && self.can_resume(Ending::Orderly)
    }

    fn received(&self) -> u64 {
        self.start + self.input.len() as u64
    }

    /// Returns how much more input the ledger takes now.
    pub fn input_room(&self) -> usize {
        (self.read + INPUT_WINDOW_BYTES as u64).saturating_sub(self.received()) as usize
    }

    pub fn add_input(&mut self, bytes: &[u8]) {
        self.input.extend_from_slice(bytes);
    }

    /// Returns the next input to send, as far as the window allows.
    pub fn take_unsent(&mut self) -> Option<Bytes> {
        let end =
            self.received().min(self.read + INPUT_WINDOW_BYTES as u64).min(self.sent + DATA_BYTES_MAX as u64);
        let range = (self.sent - self.start) as usize..(end - self.start) as usize;
        self.sent = end;
        (!range.is_empty()).then(|| Bytes::copy_from_slice(&self.input[range]))
    }

    pub fn has_unsent(&self) -> bool {
        self.sent < self.received()
    }

    /// Records that the server has read the input up to `offset`.
    pub fn on_read(&mut self, offset: u64) -> io::Result<()> {
        if !(self.read..=self.sent).contains(&offset) {
            return Err(violation("the server has read input that was not sent"));
        }
        self.read = offset;
        if offset - self.answered > REPLAY_BYTES_MAX as u64 {
            self.progress = Progress::Unrecoverable;
            self.discard_input(offset);
        }
        Ok(())
    }

    fn discard_input(&mut self, end: u64) {
        self.input.advance((end - self.start) as usize);
        self.start = end;
        shrink_if_empty(&mut self.input);
    }

    /// Records that the client gets a part of a response.
    pub fn on_output(&mut self) {
        self.progress = Progress::Unrecoverable;
    }

    /// Records a permit, which may then be granted.
    pub fn on_permit(&mut self, permit: Permit) {
        self.progress = match (permit.commit, &self.progress) {
            (Some(commit), Progress::Unpermitted | Progress::Committing(_)) => Progress::Committing(commit),
            (None, _) | (_, Progress::Unrecoverable) => Progress::Unrecoverable,
        };
    }

    pub fn on_pin(&mut self) {
        self.is_killed = true;
    }

    /// Records a checkpoint, and returns the rest of its response.
    pub fn on_checkpoint(&mut self, checkpoint: Checkpoint) -> io::Result<Bytes> {
        self.on_read(checkpoint.answered)?;
        if checkpoint.answered > self.answered {
            self.replays = 0;
        }
        self.answered = checkpoint.answered;
        self.discard_input(checkpoint.answered);
        self.progress = Progress::Unpermitted;
        self.mobility = Some(checkpoint.mobility());
        self.asks_for_permits = checkpoint.asks_for_permits;
        if checkpoint.is_complete {
            self.entries.clear();
            self.entry_bytes = 0;
        }
        for Entry { key, value } in checkpoint.changes {
            let overhead = key.len() + ENTRY_OVERHEAD_BYTES;
            self.entry_bytes += value.as_ref().map_or(0, |value| value.len() + overhead);
            let old = match value {
                Some(value) => self.entries.insert(key, value),
                None => self.entries.remove(&key),
            };
            self.entry_bytes -= old.map_or(0, |old| old.len() + overhead);
        }
        if self.entry_bytes > STATE_BYTES_MAX {
            self.is_killed = true;
            return Err(violation("the state of a session is too large"));
        }
        Ok(checkpoint.output)
    }

    /// Returns whether the session can continue on another server, once its link has ended in this way.
    pub fn can_resume(&self, ending: Ending) -> bool {
        let may_have_begun = ending == Ending::Broken && self.sent > self.answered;
        self.mobility() != Mobility::Pinned
            && self.start == self.answered
            && !matches!(self.progress, Progress::Unrecoverable)
            && (!may_have_begun || (self.asks_for_permits && self.replays < REPLAYS_MAX))
    }

    /// Returns the login and the state with which another server continues the session, or `None` if the client's
    /// connection must close.
    pub fn resumption(&self, ending: Ending) -> Option<(Vec<u8>, Resume)> {
        let login = self.entries.get(LOGIN_KEY).filter(|_| self.can_resume(ending))?;
        let others = self.entries.iter().filter(|(key, _)| *key != LOGIN_KEY);
        let entries =
            others.map(|(key, value)| Entry { key: key.clone(), value: Some(value.clone()) }).collect();
        let commit =
            if let Progress::Committing(commit) = &self.progress { Some(commit.clone()) } else { None };
        Some((login.clone(), Resume { entries, commit }))
    }

    /// Begins a new link, on which the unanswered input is sent again. The permit stays until the next checkpoint,
    /// because the new server may be lost before it has answered.
    pub fn on_resumed(&mut self, ending: Ending) {
        assert!(self.can_resume(ending), "only a recoverable session is resumed");
        if ending == Ending::Broken && self.sent > self.answered {
            self.replays += 1;
        }
        (self.start, self.answered, self.read, self.sent) = (0, 0, 0, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checkpoint(answered: u64, mobility: Mobility) -> Checkpoint {
        let changes = vec![Entry { key: LOGIN_KEY.to_vec(), value: Some(vec![1]) }];
        Checkpoint {
            answered,
            mobility: mobility as i32,
            asks_for_permits: true,
            changes,
            ..Checkpoint::default()
        }
    }

    fn send_all(ledger: &mut Ledger) -> Vec<u8> {
        std::iter::from_fn(|| ledger.take_unsent()).flatten().collect()
    }

    /// Returns the ledger of a session that has sent a command after a checkpoint.
    fn running(checkpoint: Checkpoint) -> Ledger {
        let mut ledger = Ledger::default();
        ledger.on_checkpoint(checkpoint).unwrap();
        ledger.add_input(b"command");
        assert_eq!(send_all(&mut ledger), b"command");
        ledger
    }

    fn commit(record: u8) -> Permit {
        Permit { commit: Some(Commit { record: vec![record], changes: Vec::new() }) }
    }

    #[test]
    fn every_sequence_of_frames_resumes_only_what_is_safe() {
        #[derive(Debug, Clone, Copy, PartialEq)]
        enum Event {
            Output,
            Commit(u8),
            Unrecoverable,
            Pin,
        }
        let events = [Event::Output, Event::Commit(1), Event::Commit(2), Event::Unrecoverable, Event::Pin];
        let mut sequences = vec![Vec::new()];
        for length in 0..3 {
            let shorter: Vec<Vec<Event>> =
                sequences.iter().filter(|sequence| sequence.len() == length).cloned().collect();
            sequences
                .extend(shorter.iter().flat_map(|start| events.map(|event| [&start[..], &[event]].concat())));
        }
        for mobility in [Mobility::Pinned, Mobility::InTransaction, Mobility::Free] {
            for asks_for_permits in [false, true] {
                for sequence in &sequences {
                    let mut ledger = running(Checkpoint { asks_for_permits, ..checkpoint(0, mobility) });
                    let mut last_commit = None;
                    for event in sequence {
                        match *event {
                            Event::Output => ledger.on_output(),
                            Event::Commit(record) => {
                                last_commit = commit(record).commit;
                                ledger.on_permit(commit(record));
                            }
                            Event::Unrecoverable => ledger.on_permit(Permit::default()),
                            Event::Pin => ledger.on_pin(),
                        }
                    }
                    let is_safe = mobility != Mobility::Pinned
                        && asks_for_permits
                        && sequence.iter().all(|event| matches!(event, Event::Commit(_)));
                    let resumed = ledger.resumption(Ending::Broken).map(|(_, resume)| resume.commit);
                    assert_eq!(resumed, is_safe.then_some(last_commit), "{mobility:?} {sequence:?}");

                    ledger.on_checkpoint(checkpoint(7, Mobility::Free)).unwrap();
                    assert_eq!(ledger.is_idle_and_free(), !sequence.contains(&Event::Pin));
                }
            }
        }
    }

    #[test]
    fn command_is_repeated_once_unless_its_server_has_not_begun_it() {
        let mut ledger = running(checkpoint(0, Mobility::Free));
        ledger.on_permit(commit(1));
        for ending in [Ending::Orderly, Ending::Broken, Ending::Orderly] {
            assert_eq!(ledger.resumption(ending).unwrap().1.commit, commit(1).commit);
            ledger.on_resumed(ending);
            assert_eq!(send_all(&mut ledger), b"command");
        }
        // A resumed session reports its state before it runs the command.
        ledger.on_checkpoint(checkpoint(0, Mobility::Free)).unwrap();
        assert!(!ledger.can_resume(Ending::Broken));
        ledger.on_checkpoint(checkpoint(3, Mobility::Free)).unwrap();
        ledger.on_resumed(Ending::Broken);
        assert_eq!(send_all(&mut ledger), b"mand");
    }

    #[test]
    fn large_command_streams_through_bounded_memory() {
        let mut ledger = running(checkpoint(0, Mobility::Free));
        let mut total = 7;
        while total < 4 * REPLAY_BYTES_MAX {
            ledger.add_input(&vec![0; ledger.input_room()]);
            total += send_all(&mut ledger).len();
            assert!(ledger.input.len() <= REPLAY_BYTES_MAX + INPUT_WINDOW_BYTES);
            ledger.on_read(total as u64).unwrap();
            assert_eq!(ledger.can_resume(Ending::Orderly), total <= REPLAY_BYTES_MAX);
        }
        assert!(ledger.on_read(total as u64 + 1).is_err());
        ledger.on_checkpoint(checkpoint(total as u64, Mobility::Free)).unwrap();
        assert!(ledger.is_idle_and_free());
    }

    #[test]
    fn login_cannot_be_resumed() {
        assert!(Ledger::default().resumption(Ending::Orderly).is_none());
    }
}
