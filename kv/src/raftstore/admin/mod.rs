//! Administrative operations that both the store API and the background workers start.

pub(super) mod split;
pub(super) mod transfer_leader;
