//! Administrative operations that both the store API and the background workers start.

pub(super) mod handover;
pub(super) mod split;
