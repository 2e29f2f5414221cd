//! Validation of incoming Raft messages. raft-rs trusts its peers and panics on protocol violations, but a
//! faulty or foreign sender must not crash this store.

use prost::Message as _;
use raft::eraftpb::{ConfChangeV2, Entry, EntryType, Message, MessageType};
use rutile_proto::raft_serverpb::RaftSnapshotData;

use crate::command::{self, ConfChangeContext, RaftCommand};
use crate::region::conf_state;

/// Maximum number of terms that a peer may have missed.
const TERMS_MISSED_MAX: u64 = 1 << 32;

/// Returns why a message is invalid for a peer in `term` whose log ends at `last_index`, or `None` if it is
/// valid.
pub(super) fn find_violation(message: &Message, term: u64, last_index: u64) -> Option<&'static str> {
    let kind = message.get_msg_type();
    // raft-rs treats a message without a term as a local message.
    if (message.term == 0) != (kind == MessageType::MsgReadIndex) || message.term > term + TERMS_MISSED_MAX {
        return Some("invalid term");
    }
    if message.index.max(message.commit).max(message.reject_hint) >= u64::MAX / 2 {
        return Some("invalid index");
    }
    match kind {
        MessageType::MsgAppend => append_violation(message),
        // A heartbeat from an earlier term is merely late.
        MessageType::MsgHeartbeat if message.term >= term && message.commit > last_index => {
            Some("commit index is beyond the last index")
        }
        MessageType::MsgAppendResponse
            if message.term == term && !message.reject && message.index > last_index =>
        {
            Some("acknowledged index is beyond the last index")
        }
        MessageType::MsgSnapshot => snapshot_violation(message),
        MessageType::MsgReadIndex | MessageType::MsgReadIndexResp if message.entries.len() != 1 => {
            Some("read index message without a request ID")
        }
        MessageType::MsgHeartbeat
        | MessageType::MsgAppendResponse
        | MessageType::MsgHeartbeatResponse
        | MessageType::MsgRequestVote
        | MessageType::MsgRequestVoteResponse
        | MessageType::MsgRequestPreVote
        | MessageType::MsgRequestPreVoteResponse
        | MessageType::MsgTimeoutNow
        | MessageType::MsgReadIndex
        | MessageType::MsgReadIndexResp => None,
        // Proposals and local messages.
        _ => Some("unexpected message type"),
    }
}

fn append_violation(message: &Message) -> Option<&'static str> {
    let mut index = message.index;
    let mut term = message.log_term;
    if (index == 0) != (term == 0) {
        return Some("inconsistent previous index and term");
    }
    for entry in &message.entries {
        if entry.index != index + 1 || entry.term < term || entry.term > message.term {
            return Some("entries out of order");
        }
        if !is_decodable(entry) {
            return Some("undecodable entry");
        }
        index = entry.index;
        term = entry.term;
    }
    None
}

/// Returns whether the entry can be decoded. Once it is committed, it must be applied.
fn is_decodable(entry: &Entry) -> bool {
    match entry.get_entry_type() {
        EntryType::EntryNormal => match command::decode(&entry.data) {
            Ok(RaftCommand::Write { mut changes, .. }) => changes.all(|change| change.is_ok()),
            decoded => decoded.is_ok(),
        },
        EntryType::EntryConfChangeV2 => {
            let change: Result<ConfChangeV2, _> = protobuf::Message::parse_from_bytes(&entry.data);
            let context = ConfChangeContext::decode(&entry.context[..]);
            matches!((change, context), (Ok(change), Ok(members)) if change.changes.len() == members.peers.len())
        }
        EntryType::EntryConfChange => false,
    }
}

fn snapshot_violation(message: &Message) -> Option<&'static str> {
    let metadata = message.get_snapshot().get_metadata();
    let data = RaftSnapshotData::decode(&message.get_snapshot().data[..]).unwrap_or_default();
    let members = data.region.map(|region| conf_state(&region));
    let is_well_formed = metadata.index > 0 && metadata.term > 0 && metadata.term <= message.term;
    match members {
        Some(members)
            if is_well_formed && members == *metadata.get_conf_state() && !members.voters.is_empty() =>
        {
            None
        }
        _ => Some("inconsistent snapshot metadata"),
    }
}

#[cfg(test)]
mod tests {
    use rutile_kv_engine::Cf;

    use super::*;
    use crate::api::{Modify, WriteData};

    fn message(kind: MessageType, index: u64, commit: u64) -> Message {
        let mut message = Message::default();
        message.set_msg_type(kind);
        message.term = 7;
        message.log_term = 5;
        message.index = index;
        message.commit = commit;
        message
    }

    fn entry(index: u64, term: u64, data: Vec<u8>) -> Entry {
        Entry { index, term, data: data.into(), ..Default::default() }
    }

    #[test]
    fn valid_messages_pass() {
        let write = WriteData::new(vec![Modify::Put(Cf::Default, "k".into(), "v".into())]);
        let mut append = message(MessageType::MsgAppend, 10, 99);
        append.set_entries(
            vec![entry(11, 5, Vec::new()), entry(12, 7, command::encode_write(1, &write))].into(),
        );
        assert_eq!(find_violation(&append, 6, 20), None);
        assert_eq!(find_violation(&message(MessageType::MsgHeartbeat, 0, 20), 6, 20), None);
        assert_eq!(find_violation(&message(MessageType::MsgRequestVote, 30, 30), 6, 20), None);
        let mut read = message(MessageType::MsgReadIndex, 0, 0);
        read.term = 0;
        read.set_entries(vec![Entry::default()].into());
        assert_eq!(find_violation(&read, 6, 20), None);
    }

    #[test]
    fn messages_that_would_panic_raft_are_rejected() {
        for (kind, index, commit) in [
            (MessageType::MsgHeartbeat, 0, 21),
            (MessageType::MsgAppend, u64::MAX, 0),
            (MessageType::MsgSnapshot, 0, 0),
            (MessageType::MsgPropose, 0, 0),
            (MessageType::MsgHup, 0, 0),
            (MessageType::MsgReadIndexResp, 0, 0),
        ] {
            assert!(find_violation(&message(kind, index, commit), 6, 20).is_some(), "{kind:?}");
        }
        for entries in [
            vec![entry(13, 5, Vec::new())],
            vec![entry(11, 4, Vec::new())],
            vec![entry(11, 8, Vec::new())],
            vec![entry(11, 5, vec![1, 0, 0xFF])],
        ] {
            let mut append = message(MessageType::MsgAppend, 10, 0);
            append.set_entries(entries.into());
            assert!(find_violation(&append, 6, 20).is_some(), "{append:?}");
        }
        let mut no_log_term = message(MessageType::MsgAppend, 1 << 40, 1 << 40);
        no_log_term.log_term = 0;
        assert!(find_violation(&no_log_term, 6, 20).is_some());
        let ahead = message(MessageType::MsgAppendResponse, 21, 0);
        assert!(find_violation(&ahead, 7, 20).is_some());
        assert_eq!(find_violation(&ahead, 8, 20), None, "a response from an earlier term is ignored");
        let mut local = message(MessageType::MsgAppend, 10, 0);
        local.term = 0;
        assert!(find_violation(&local, 6, 20).is_some());
    }
}
