//! Coordination between the SQL servers of a cluster.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`records`] | JSON records in the key-value cluster |
//! | [`registry`] | The stored entry of each server |
//! | [`membership`] | This server's entry and schema lease, and its view of the other servers |
//! | [`liveness`] | The lease that keeps this server's locks alive |
//! | [`peers`] | Calls between servers |
//! | [`tasks`] | The assignment of background tasks to servers |
//! | [`jobs`] | The job runner |
//! | [`background_task`] | The stored progress of backups, restores, imports and exports |
//! | [`schema_use`] | The table definitions that this server's sessions use |
//! | [`metadata_lock`] | Metadata locks across servers |
//! | [`auto_increment`] | The AUTO_INCREMENT counters and the election of their leaders |
//! | [`homes`] | The home node of each database |
//!
//! Nothing here reads or writes the stored schema. `rutile-catalog` starts and stops these services, and runs
//! the thread that renews the schema lease, because a renewal may have to reload the schema.

pub mod auto_increment;
pub mod background_task;
pub mod homes;
pub mod jobs;
pub mod liveness;
pub mod membership;
pub mod metadata_lock;
pub mod peers;
pub mod records;
pub mod registry;
pub mod schema_use;
pub mod tasks;
