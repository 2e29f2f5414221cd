//! Searches for the matches of a compiled pattern.
//!
//! PCRE2 cannot be interrupted, and its limits apply to each start position separately, so a search can take
//! time that is quadratic in the subject's length. Such a search of a long subject runs on a low-priority
//! thread, while the statement waits at checkpoints. After a KILL, the thread ends at its next match or at
//! the subject's end.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::Duration;

use pcre2::bytes::Regex;

use rutile_base::background::lower_priority;
use rutile_base::checkpoint::checkpoint;
use rutile_error::{Error, Result};

/// The work that compiling a pattern or finding a match counts as. The actual work is unknown.
pub(super) const MATCH_STEPS: usize = 1000;
/// Length from which a subject may be searched on another thread.
const LONG_SUBJECT_BYTES: usize = 16 << 10;
/// Maximum number of search threads. Further searches run on the statement's own thread.
const THREADS_MAX: usize = 16;
/// Number of matches that a search thread may find in advance.
const QUEUED_MATCHES_MAX: usize = 256;
/// Time between the checkpoints of a statement that waits for a search thread, and the work that it counts
/// as.
const WAIT_INTERVAL: Duration = Duration::from_millis(2);
const WAIT_STEPS: usize = 10_000;
/// PCRE2 error codes for an exceeded memory limit.
const MEMORY_LIMIT_ERRORS: [i32; 3] = [-46, -48, -63];

static THREADS: AtomicUsize = AtomicUsize::new(0);

/// A match and its capture groups, as byte ranges of the subject.
pub(super) struct RegexMatch {
    pub span: (usize, usize),
    groups: Vec<Option<(usize, usize)>>,
}

impl RegexMatch {
    /// Returns the text of a capture group. Group 0 is the whole match.
    pub fn group<'t>(&self, subject: &'t str, number: usize) -> &'t str {
        let span = self.groups.get(number).copied().flatten();
        span.and_then(|(start, end)| subject.get(start..end)).unwrap_or_default()
    }
}

/// Maps a PCRE2 match error to a MySQL error.
fn match_error(error: pcre2::Error) -> Error {
    if MEMORY_LIMIT_ERRORS.contains(&error.code()) {
        Error::RegexpStackOverflow
    } else {
        Error::RegexpTimeout
    }
}

/// Returns whether the subject contains a match.
pub(super) fn is_match(regex: &Arc<Regex>, subject: &str) -> Result<bool> {
    if may_be_slow(regex, subject) {
        Ok(nth_match(regex, subject, 0, 1)?.is_some())
    } else {
        regex.is_match(subject.as_bytes()).map_err(match_error)
    }
}

/// Returns the match with the one-based `number`, counted from byte offset `from`.
pub(super) fn nth_match(
    regex: &Arc<Regex>,
    subject: &str,
    from: usize,
    number: usize,
) -> Result<Option<RegexMatch>> {
    let mut found = matches(regex, subject, from, number).enumerate();
    found
        .find(|(index, matched)| matched.is_err() || index + 1 == number)
        .map(|(_, matched)| matched)
        .transpose()
}

/// Iterates over the first `count_max` matches from byte offset `from`. Lookbehind can see the text before
/// that offset.
pub(super) fn matches<'a>(
    regex: &'a Arc<Regex>,
    subject: &'a str,
    from: usize,
    count_max: usize,
) -> Box<dyn Iterator<Item = Result<RegexMatch>> + 'a> {
    let thread = may_be_slow(regex, subject).then(|| spawn_search(regex, subject, from, count_max));
    let Some(found) = thread.flatten() else { return Box::new(search(regex, subject, from).take(count_max)) };
    Box::new(std::iter::from_fn(move || {
        loop {
            checkpoint(WAIT_STEPS);
            match found.recv_timeout(WAIT_INTERVAL) {
                Ok(matched) => return Some(matched),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return None,
            }
        }
    }))
}

/// Returns whether the subject is long and the pattern may contain a repetition.
fn may_be_slow(regex: &Regex, subject: &str) -> bool {
    subject.len() >= LONG_SUBJECT_BYTES && {
        let pattern = regex.as_str().strip_prefix(super::LIMITS).unwrap_or(regex.as_str());
        pattern.contains(['*', '+', '{'])
    }
}

/// Starts a search on a new thread. Returns `None` if no thread is available.
fn spawn_search(
    regex: &Arc<Regex>,
    subject: &str,
    from: usize,
    count_max: usize,
) -> Option<Receiver<Result<RegexMatch>>> {
    /// One unit of [`THREADS`].
    struct ThreadSlot;
    impl Drop for ThreadSlot {
        fn drop(&mut self) {
            THREADS.fetch_sub(1, Ordering::Relaxed);
        }
    }
    let running = THREADS.fetch_add(1, Ordering::Relaxed);
    let slot = ThreadSlot;
    if running >= THREADS_MAX {
        return None;
    }
    let regex = Arc::clone(regex);
    let subject = subject.to_owned();
    let (sender, receiver) = sync_channel(QUEUED_MATCHES_MAX.min(count_max));
    let work = move || {
        let _slot = slot;
        lower_priority();
        for matched in search(&regex, &subject, from).take(count_max) {
            if sender.send(matched).is_err() {
                break;
            }
        }
    };
    std::thread::Builder::new().name("regexp".to_owned()).spawn(work).ok().map(|_| receiver)
}

/// Iterates over the matches on the calling thread. An error ends the iteration.
fn search(regex: &Regex, subject: &str, from: usize) -> impl Iterator<Item = Result<RegexMatch>> {
    let mut next = Some(from);
    let mut locations = regex.capture_locations();
    std::iter::from_fn(move || {
        checkpoint(MATCH_STEPS);
        let matched = match regex.captures_read_at(&mut locations, subject.as_bytes(), next.take()?) {
            Ok(matched) => matched?,
            Err(error) => return Some(Err(match_error(error))),
        };
        let span = (matched.start(), matched.end());
        // After an empty match, advance by one character.
        next = if span.1 > span.0 {
            Some(span.1)
        } else {
            subject[span.1..].chars().next().map(|c| span.1 + c.len_utf8())
        };
        let groups = (0..locations.len()).map(|number| locations.get(number)).collect();
        Some(Ok(RegexMatch { span, groups }))
    })
}
