//! External sorting: sorted [runs](Run) in memory or in spill files, and their k-way [merge](Merge).
//!
//! Each user sorts its own data in memory, and decides when to write a run and which runs to merge:
//!
//! | User | Files | Equal keys |
//! |---|---|---|
//! | Bulk loads and index backfills | One for each run | Are kept, to be reported as duplicates |
//! | Change feeds | Many runs share one | Are returned once |
//! | Large transactions and other spilling maps | One for each run | Are versions, newest first |
//!
//! All calls may block on files. The quota and the encryption are those of [`rutile_base::spill`].

mod merge;
mod run;
#[cfg(test)]
mod tests;

pub use self::merge::{Merge, Source, abbreviate_key};
pub use self::run::{Cursor, Entry, Run, RunWriter};
