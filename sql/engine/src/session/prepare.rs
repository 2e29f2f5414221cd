//! Parsing and preparing the client's statements.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use bytes::Bytes;
use rutile_base::{MemoryTracker, Reservation};
use rutile_error::Result;
use rutile_parser::Parsed;
use rutile_parser::text::shape::Shape;

use super::Session;
use crate::commands::prepared::{self, LONG_TEXT_BYTES};
use crate::plan_cache::{self, CachedStatement};

impl Session {
    /// Parses the first statement of a client's query. A long query is shown in the process list meanwhile,
    /// until the statement ends or its parse error is recorded.
    ///
    /// # Errors
    ///
    /// Fails on a syntax error, on KILL, or if the syntax tree exceeds the memory quota.
    pub fn parse_query(&self, text: &Bytes) -> Result<Parsed> {
        if text.len() >= LONG_TEXT_BYTES {
            self.connection.begin("Query", Some((text.clone(), self.settings().parse)));
        }
        prepared::parse(&self.frame, text)
    }

    /// Charges the syntax tree of a long statement. The charge must last until the statement ends. The tree
    /// was checked against the statement's quota while it was built, so only the budget applies.
    ///
    /// # Errors
    ///
    /// Fails if the budget has no room.
    pub fn charge_tree(&self, parsed: &Parsed) -> Result<Option<Reservation>> {
        if parsed.end < LONG_TEXT_BYTES {
            return Ok(None);
        }
        let memory = Arc::new(MemoryTracker::with_budget(&self.connection.memory_budget(), usize::MAX));
        let mut reservation = memory.reserve();
        reservation.grow(parsed.tree_bytes)?;
        self.connection.activity.lock().add_memory(&memory);
        Ok(Some(reservation))
    }

    /// Prepares a statement and returns its id.
    ///
    /// # Errors
    ///
    /// Fails if the statement cannot be parsed, bound or prepared, or with `TooManyPrepared` if
    /// `max_prepared_stmt_count` is reached.
    pub async fn prepare(&mut self, text: Bytes) -> Result<u32> {
        self.clear_warnings();
        // Preparing plans the statement, so it is shown in the process list and can be killed.
        self.frame.cancel = self.connection.begin("Prepare", Some((text.clone(), self.settings().parse)));
        let prepared = prepared::make_prepared(&self.caller(), text);
        self.connection.end(Instant::now());
        let mut prepared = prepared?;
        prepared::count_prepared(&self.frame, &mut prepared)?;
        Ok(self.objects.prepared.add(prepared))
    }

    /// Deallocates the prepared statement with this id, if there is one.
    pub fn close_prepared(&mut self, id: u32) {
        if self.objects.prepared.remove(id) {
            self.instance.counters.prepared.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Returns the shape of the first statement in `text`, if the plan cache can hold it.
    pub fn shape(&self, text: &[u8], is_prepared: bool) -> Option<Shape> {
        plan_cache::shape(text, self.database(), &self.settings(), is_prepared)
    }

    /// Returns the entry of the prepared statement with this id, if its plans can be cached.
    pub fn cached_prepared(&self, id: u32) -> Option<CachedStatement> {
        self.objects.prepared.peek(id)?.cached(&self.instance)
    }
}
