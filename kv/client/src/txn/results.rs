//! Answers of regions to plans, kept for as long as the region does not change.
//!
//! The store is asked every time, with the applied index at which it gave the answer: it checks lease and locks as for any read, and says
//! whether it still is at that index. It lets an answer be kept only if the scan met no lock and no newer version, so that every later
//! snapshot sees the same rows; an earlier one may not.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use quick_cache::Weighter;
use quick_cache::sync::Cache;
use rutile_proto::coprocessor::{Request, Response};
use rutile_proto::ids::{RegionId, Timestamp};

const BYTES_MAX: u64 = 64 << 20;
const REQUEST_BYTES_MAX: usize = 64 << 10;
const ANSWER_BYTES_MAX: usize = 256 << 10;
/// What an answer takes beside its data.
const ENTRY_BYTES: usize = 512;
/// Quicker answers are asked for again.
const WORTH: Duration = Duration::from_micros(500);

/// A region and what it was asked, without the timestamp.
pub(super) type Question = (RegionId, Vec<u8>);
type Answer = Arc<(Timestamp, Response)>;

#[derive(Clone)]
struct Size;

impl Weighter<Question, Answer> for Size {
    fn weight(&self, question: &Question, answer: &Answer) -> u64 {
        (ENTRY_BYTES + question.1.len() + answer.1.data.len()) as u64
    }
}

/// The result cache of a client.
pub(crate) struct Results(Cache<Question, Answer, Size>);

impl Default for Results {
    fn default() -> Self {
        Results(Cache::with_weighter(1024, BYTES_MAX, Size))
    }
}

/// By what the answer to a request without a timestamp is kept; `None` if that is too long.
pub(super) fn question(region: RegionId, request: &Request) -> Option<Question> {
    (request.encoded_len() <= REQUEST_BYTES_MAX).then(|| (region, request.encode_to_vec()))
}

impl Results {
    /// An answer that holds at a timestamp if its region has not changed.
    pub(super) fn get(&self, question: &Question, ts: Timestamp) -> Option<Response> {
        self.0.get(question).filter(|kept| kept.0 <= ts).map(|kept| kept.1.clone())
    }

    /// Keeps an answer, if it may be kept and is worth it.
    pub(super) fn offer(&self, question: Question, ts: Timestamp, answer: &Response, took: Duration) {
        if !answer.can_be_cached || took < WORTH || answer.data.len() > ANSWER_BYTES_MAX {
            return;
        }
        // A copy: as it came it may be a part of a large buffer.
        if let Ok(copy) = Response::decode(Bytes::from(answer.encode_to_vec())) {
            self.0.insert(question, Arc::new((ts, copy)));
        }
    }
}
