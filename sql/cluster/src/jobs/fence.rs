//! Fencing tokens. A job's record holds a token, a claim replaces it, and every write of an attempt checks
//! it.
//!
//! Both must happen in a transaction that writes or locks the record, so that they conflict with each other.
//! See Kleppmann, *Designing Data-Intensive Applications*, chapter 8, "Fencing tokens".

use rutile_error::{Error, Result};
use rutile_schema::model::job::DdlJob;

/// The meaning of the token in a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TokenKind {
    /// The ID of the server that owns the job. A claim succeeds only against the owner that it expects.
    ServerId,
    /// A counter. Every claim succeeds, and increments the counter.
    Epoch,
}

/// The stored record that fences the writes of a job.
pub trait FencedRecord {
    const TOKEN_KIND: TokenKind;

    /// Returns the token, or `None` if the job has no owner.
    fn token(&self) -> Option<u64>;

    fn set_token(&mut self, token: u64);
}

impl FencedRecord for DdlJob {
    const TOKEN_KIND: TokenKind = TokenKind::ServerId;

    fn token(&self) -> Option<u64> {
        Some(self.server)
    }

    fn set_token(&mut self, token: u64) {
        self.server = token;
    }
}

/// A server that is about to claim a job.
#[derive(Debug, Clone, Copy)]
pub struct Claimant {
    pub server: u64,
    /// The owner that the record named when the server decided to take the job over.
    pub previous_owner: Option<u64>,
}

/// The permission of one attempt to write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Fence {
    token: Option<u64>,
}

impl Fence {
    /// Claims a job in its record. The fence is valid once the record has been committed.
    ///
    /// # Errors
    ///
    /// Fails if another server has claimed the job since the claimant saw the record.
    pub fn claim<R: FencedRecord>(record: &mut R, claimant: Claimant) -> Result<Fence> {
        let token = match R::TOKEN_KIND {
            TokenKind::Epoch => record.token().unwrap_or(0) + 1,
            TokenKind::ServerId if record.token() == claimant.previous_owner => claimant.server,
            TokenKind::ServerId => return Err(Error::internal("another server has claimed the job")),
        };
        record.set_token(token);
        Ok(Fence::of(record))
    }

    /// Returns the fence of the attempt that has written `record`, by creating the job or by claiming it.
    pub fn of(record: &impl FencedRecord) -> Fence {
        Fence { token: record.token() }
    }

    /// Returns whether the attempt may still write, given the record as its transaction has read it.
    pub fn admits(self, record: &impl FencedRecord) -> bool {
        self.token.is_some() && self.token == record.token()
    }
}
