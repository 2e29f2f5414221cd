//! `rutile-plans`: runs the plan-quality checks against its own playground, or against the disposable server
//! in `RUTILE_SERVER=host:port`. `rutile-plans update` records the choices of the server in
//! `MYSQL_PEER=host:port`.
//!
//! | Variable | Meaning | Default |
//! |---|---|---|
//! | `FUZZ_SEED` | Seed of the first generated table | The current time |
//! | `FUZZ_ROUNDS` | Number of generated tables | 4 |
//! | `PLAN_ROWS` | Rows per table | 150000 |
//! | `PLAN_QUERIES` | Queries per table | 500 |

use std::process::ExitCode;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result};
use rutile_slt::plans::{Session, check_bounds, check_ranges, compare_with_forced, record_ranges};
use rutile_slt::{address_from_env, number_from_env};
use rutile_tests::process::Playground;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<ExitCode> {
    if std::env::args().nth(1).as_deref() == Some("update") {
        let peer = address_from_env("MYSQL_PEER")?.context("set MYSQL_PEER=host:port")?;
        record_ranges(&mut Session::open(&peer).await?).await?;
        return Ok(ExitCode::SUCCESS);
    }
    let first = number_from_env("FUZZ_SEED", SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs())?;
    let rounds = number_from_env("FUZZ_ROUNDS", 4)?;
    let rows = number_from_env("PLAN_ROWS", 150_000)?;
    let queries = number_from_env("PLAN_QUERIES", 500)?;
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
    Ok(ExitCode::from(u8::from(!failures.is_empty() || 100 * bad >= (rounds * queries).max(1))))
}
