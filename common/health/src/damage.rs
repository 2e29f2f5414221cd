//! The answers of a store about damaged files, on its gRPC port.

use serde::{Deserialize, Serialize};

/// The state of the verification of a store's files. Posting to its path requests a pass at full speed.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Verification {
    /// A random number that changes with each start of the store.
    pub run: u64,
    /// The number of requests so far.
    pub requested: u64,
    /// The number of requests that a finished pass has answered.
    pub finished: u64,
    /// The bytes that the latest pass has read.
    pub bytes: u64,
    /// The damage that has been found. The store then restarts to repair it.
    pub damage: Option<String>,
    /// Why the last finished pass could not read everything.
    pub error: Option<String>,
}

impl Verification {
    /// HTTP path of the endpoint.
    pub const PATH: &str = "/verify";
}

/// The keys that a store has lost to damaged files.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LostKeys {
    /// The start and the end of each range, as data keys.
    pub gaps: Vec<(Vec<u8>, Vec<u8>)>,
    /// Whether their regions have no other voter.
    pub is_final: bool,
    /// The IDs of the store's fenced peers, from which no other replica can get its keys.
    pub fenced_peers: Vec<u64>,
}

impl LostKeys {
    /// HTTP path of the endpoint.
    pub const PATH: &str = "/damage";
    /// HTTP path of the request that makes the lost keys read as absent.
    pub const FORGET_PATH: &str = "/forget-damage";
}
