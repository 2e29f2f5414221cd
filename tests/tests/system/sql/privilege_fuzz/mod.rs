//! The privilege fuzzer: an account with random grants runs random statements on three nodes, while root
//! changes grants, definitions and rows. The account must never see a secret that it could not read, change a
//! protected object, or gain a privilege.
//!
//! `setup.txt` starts a round, and `steps.txt` is the grammar of its steps. Whenever root or the account has
//! had a turn, root reads the [state] of the cluster, which the [oracle] compares with the previous one.

mod client;
mod generator;
mod grants;
mod oracle;
mod report;
mod round;
mod state;

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use rutile_tests::deployment::BalancedCluster;
use rutile_tests::tools::env_number;

use generator::Generator;
use report::Report;
use round::Round;

/// The account under test.
const ACCOUNT: &str = "u";
/// The databases whose objects hold secrets. The account's own databases are not observed.
const PROTECTED_DATABASES: [&str; 2] = ["a", "b"];

/// Runs the round of `PRIVILEGE_FUZZ_SEED`, and then those of the following seeds for
/// `PRIVILEGE_FUZZ_SECONDS`.
#[tokio::test]
async fn account_does_only_what_it_was_granted() -> Result<()> {
    let nodes = BalancedCluster::start("[sql]\nbackup-dir = '/'\n")?;
    let deadline = Instant::now() + Duration::from_secs(env_number("PRIVILEGE_FUZZ_SECONDS", 0));
    let mut seed = env_number("PRIVILEGE_FUZZ_SEED", 1);
    let mut report = Report::default();
    let outcome = loop {
        let round = async {
            let generator = Generator::new(seed, nodes.cluster.dir())?;
            Round::connect(&nodes.cluster, generator, &mut report).await?.run().await
        };
        let outcome = round.await.with_context(|| format!("PRIVILEGE_FUZZ_SEED={seed}"));
        if outcome.is_err() || Instant::now() >= deadline {
            break outcome;
        }
        seed += 1;
    };
    report.print();
    nodes.check()?;
    outcome?;
    report.check()
}
