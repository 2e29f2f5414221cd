//! How far backups, restores and imports are, and how the last ones ended: `mtask` id → [`Task`] as JSON.

use rutile_client::Client;
use rutile_net::now_ms;
use serde::{Deserialize, Serialize};

use crate::meta;
use rutile_error::Result;

const PREFIX: &[u8] = b"mtask";
const KEPT: usize = 100;
/// Who does not tell of a task for so long is gone.
const SILENCE_MS: u64 = 30_000;

/// Long work that is no change of the schema.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Task {
    pub id: u64,
    pub kind: String,
    pub subject: String,
    pub done: u64,
    /// In the same unit; may be a guess.
    pub total: u64,
    pub begun_ms: u64,
    pub noted_ms: u64,
    /// `done`, or why not.
    pub end: Option<String>,
}

fn key(id: u64) -> Vec<u8> {
    [PREFIX, &id.to_be_bytes()].concat()
}

impl Task {
    /// The end of one that went well.
    pub const DONE: &str = "done";

    /// The newest first.
    pub async fn list(client: &Client) -> Result<Vec<Task>> {
        let mut tasks: Vec<Task> = meta::all(client, PREFIX).await?;
        tasks.sort_by_key(|task| std::cmp::Reverse(task.noted_ms));
        Ok(tasks)
    }

    /// Tells everybody.
    pub async fn note(&mut self, client: &Client) -> Result<()> {
        self.noted_ms = now_ms();
        meta::update(client, &key(self.id), |known: Option<Task>| {
            self.begun_ms = known.map_or(self.noted_ms, |known| known.begun_ms);
            Some(self.clone())
        })
        .await?;
        if self.begun_ms == self.noted_ms {
            for old in Task::list(client).await?.iter().skip(KEPT) {
                meta::update(client, &key(old.id), |_| None::<Task>).await?;
            }
        }
        Ok(())
    }

    fn runs(&self) -> bool {
        self.end.is_none() && now_ms() < self.noted_ms + SILENCE_MS
    }

    pub fn state(&self) -> &str {
        self.end.as_deref().unwrap_or(if self.runs() { "running" } else { "interrupted" })
    }

    pub fn percent(&self) -> u64 {
        if self.state() == Task::DONE {
            100
        } else {
            (self.done.saturating_mul(100) / self.total.max(1)).min(99)
        }
    }

    pub fn seconds_left(&self) -> Option<u64> {
        let seconds = self.noted_ms.saturating_sub(self.begun_ms) as f64 / 1e3;
        (self.runs() && self.done > 0)
            .then(|| (seconds * self.total.saturating_sub(self.done) as f64 / self.done as f64).ceil() as u64)
    }
}
