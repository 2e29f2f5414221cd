//! The client's source of randomness for backoff jitter and replica selection. A simulation can seed it.

use std::cell::RefCell;
use std::ops::RangeInclusive;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

thread_local! {
    static RNG: RefCell<StdRng> = RefCell::new(StdRng::from_rng(&mut rand::rng()));
}

/// Makes the random choices of all clients on the current thread repeatable.
pub fn seed_thread(seed: u64) {
    RNG.set(StdRng::seed_from_u64(seed));
}

/// Returns a random number in a range, which must not be empty.
pub(crate) fn in_range(range: RangeInclusive<u64>) -> u64 {
    RNG.with_borrow_mut(|rng| rng.random_range(range))
}
