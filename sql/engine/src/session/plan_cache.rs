//! Access of a session to the server's plan cache.

use std::sync::Arc;

use super::Session;
use super::prepared::Prepared;
use crate::plan_cache::{self, CachedStatement};
use rutile_parser::text::shape::Shape;

impl Session {
    /// Returns the shape of the first statement in `text`, if the plan cache can hold it.
    pub fn shape(&self, text: &[u8], is_prepared: bool) -> Option<Shape> {
        plan_cache::shape(text, self.database(), &self.settings(), is_prepared)
    }

    /// Returns the entry of the prepared statement with this id, if its plans can be cached.
    pub fn cached_prepared(&self, id: u32) -> Option<CachedStatement> {
        self.cached_statement(self.prepared.peek(id)?)
    }

    pub(super) fn cached_statement(&self, prepared: &Prepared) -> Option<CachedStatement> {
        let shape = Arc::clone(prepared.shape.as_ref()?);
        Some(self.instance.plan_cache.get_prepared(shape, &prepared.statement, prepared.params))
    }
}
