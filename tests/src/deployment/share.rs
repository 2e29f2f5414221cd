//! The choice of the tests that also run on a cluster.

use std::process::Command;

use crate::tools::run;

/// A part of a list of tests. The environment variable `CLUSTER_SHARE` holds its number, or `all`. By default the
/// number comes from the hash of the current commit, so that a commit always runs the same tests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Share {
    All,
    Number(usize),
}

impl Share {
    /// Returns the share to run, and prints how to run it again.
    ///
    /// # Panics
    ///
    /// Panics if `CLUSTER_SHARE` is invalid.
    #[must_use]
    pub fn current() -> Share {
        let number = match std::env::var("CLUSTER_SHARE").as_deref() {
            Ok("all") => return Share::All,
            Ok(number) => number.parse().expect("CLUSTER_SHARE must be a number or `all`"),
            Err(_) => {
                let hash = run(Command::new("git").args(["rev-parse", "HEAD"])).unwrap_or_default();
                hash.get(..4).and_then(|digits| usize::from_str_radix(digits, 16).ok()).unwrap_or(0)
            }
        };
        println!("running CLUSTER_SHARE={number}");
        Share::Number(number)
    }

    /// Returns this share of `tests`, if they are dealt into `shares` shares.
    #[must_use]
    pub fn select<T>(self, tests: Vec<T>, shares: usize) -> Vec<T> {
        match self {
            Share::All => tests,
            Share::Number(number) => tests.into_iter().skip(number % shares).step_by(shares).collect(),
        }
    }
}
