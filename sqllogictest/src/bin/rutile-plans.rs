//! `rutile-plans`: runs the plan-quality checks against its own playground, or against the disposable server
//! in `RUTILE_SERVER=host:port`. `rutile-plans update` records the choices of the server in
//! `MYSQL_PEER=host:port`.
//!
//! | Variable | Meaning | Default |
//! |---|---|---|
//! | `FUZZ_SEED` | Seed of the first round | The current time |
//! | `FUZZ_ROUNDS` | Number of rounds of the search for cliffs, which needs `MYSQL_PEER` | 14 |
//! | `CLIFF_ROWS` | Rows of the largest tables in those rounds | 20000 |
//! | `PLAN_ROUNDS` | Number of rounds in which plans are compared with forced ones | 4 |
//! | `PLAN_ROWS` | Rows of the table in those rounds | 150000 |
//! | `PLAN_QUERIES` | Statements per round | 300 |

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result};
use rutile_slt::plans::{
    Session, check_bounds, check_ranges, compare_with_forced, find_cliffs, record_ranges,
};
use rutile_slt::{address_from_env, number_from_env};
use rutile_tests::process::Playground;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<ExitCode> {
    let peer = address_from_env("MYSQL_PEER")?.context("set MYSQL_PEER=host:port")?;
    if std::env::args().nth(1).as_deref() == Some("update") {
        record_ranges(&mut Session::open(&peer).await?).await?;
        return Ok(ExitCode::SUCCESS);
    }
    let first = number_from_env("FUZZ_SEED", SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs())?;
    let rounds = number_from_env("PLAN_ROUNDS", 4)?;
    let rows = number_from_env("PLAN_ROWS", 150_000)?;
    let queries = number_from_env("PLAN_QUERIES", 300)?;
    let (address, _playground) = match address_from_env("RUTILE_SERVER")? {
        Some(address) => (address, None),
        None => {
            let playground = Playground::start()?;
            (("127.0.0.1".to_owned(), playground.ports.sql), Some(playground))
        }
    };
    let mut session = Session::open(&address).await?;
    let mut failures = check_ranges(&mut session).await?;
    failures.extend(check_bounds(&mut session).await?);
    failures.iter().for_each(|failure| println!("{failure}"));
    let mut bad = 0;
    for seed in first..first + rounds {
        for finding in compare_with_forced(&mut session, seed, rows, queries).await? {
            println!("{finding}");
            bad += 1;
        }
    }
    println!("{bad} of {} generated queries from seed {first} have a bad plan", rounds * queries);
    drop(session);

    let cliff_rows = number_from_env("CLIFF_ROWS", 20_000)?;
    let mut statements = 0;
    let mut by_kind: BTreeMap<&str, u64> = BTreeMap::new();
    for seed in first..first + number_from_env("FUZZ_ROUNDS", 14)? {
        let findings = find_cliffs(&address, &peer, seed, cliff_rows, queries).await?;
        statements += findings.statements;
        for cliff in findings.cliffs {
            println!("{cliff}");
            *by_kind.entry(cliff.kind).or_default() += 1;
        }
    }
    let cliffs: u64 = by_kind.values().sum();
    println!("{cliffs} of {statements} generated statements from seed {first} are cliffs: {by_kind:?}");
    let is_rare = |count: u64, total: u64| 100 * count < total.max(1);
    let has_passed = failures.is_empty() && is_rare(bad, rounds * queries) && is_rare(cliffs, statements);
    Ok(ExitCode::from(u8::from(!has_passed)))
}
