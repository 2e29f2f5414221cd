//! Serializes an instant as the time that has elapsed since, which does not depend on the server's clock.

use std::time::{Duration, Instant};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

pub fn serialize<S: Serializer>(instant: &Instant, serializer: S) -> Result<S::Ok, S::Error> {
    instant.elapsed().serialize(serializer)
}

pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Instant, D::Error> {
    let age = Duration::deserialize(deserializer)?;
    let now = Instant::now();
    Ok(now.checked_sub(age).unwrap_or(now))
}
