//! Runs every `.slt` case and the fuzzers against a playground with one store, and selected cases on a
//! cluster.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use rutile_slt::fuzz::{Corpus, FuzzTarget, Limits, compare_fast_paths, fuzz_mutations, partition};
use rutile_slt::plans::{self, Session};
use rutile_slt::schedules::{Case, Engine, Server, Verdict, case_files, replay};
use rutile_slt::{Mode, cases_dir, files, run_file, run_file_on_cluster, run_file_on_tikv};
use rutile_tests::deployment::selection::{SCHEDULES, SQL_CASES, select_for_cluster, select_listed};
use rutile_tests::deployment::{BalancedCluster, Splitter};
use rutile_tests::process::{Playground, localhost};
use rutile_tests::proxy::Proxy;

const SETTINGS: &str = "[sql]\nsecure_file_priv = \"\"\n";
/// Number of files after which a new cluster is started, because every table leaves regions behind.
const FILES_PER_CLUSTER: usize = 12;

/// Runs every `step`th file from `first` on, one at a time, and returns the failures.
async fn run_shard(port: u16, files: &[PathBuf], first: usize, step: usize) -> Vec<String> {
    let mut failures = vec![];
    for file in files.iter().skip(first).step_by(step) {
        match run_file("127.0.0.1", port, file, Mode::Check).await {
            Ok(()) => println!("ok    {}", file.display()),
            Err(e) => failures.push(format!("{}\n{e}", file.display())),
        }
    }
    failures
}

/// The files are split over three playgrounds, because they change server-wide state such as accounts. The
/// split is fixed rather than a work queue, so that a file always runs after the same files and a failure can
/// be reproduced. `SLT_FILTER` selects the files whose path contains it.
#[tokio::test]
async fn cases_against_one_store() -> Result<()> {
    let mut files = files(&cases_dir())?;
    if let Ok(filter) = std::env::var("SLT_FILTER") {
        files.retain(|file| file.to_string_lossy().contains(&filter));
    }
    ensure!(!files.is_empty(), "no cases found");
    let start = || Playground::start_configured(SETTINGS);
    let mut dbs = [start()?, start()?, start()?];
    let shard = |index: usize| run_shard(dbs[index].ports.sql, &files, index, dbs.len());
    let failures = <[_; 3]>::from(tokio::join!(shard(0), shard(1), shard(2))).concat();
    ensure!(
        failures.is_empty(),
        "{} of {} files differ:\n{}",
        failures.len(),
        files.len(),
        failures.join("\n\n")
    );
    dbs.iter_mut().try_for_each(Playground::stop)
}

/// The proxy rebuilds each session from its checkpoint after each command that leaves it free to move.
/// `SLT_PROXY_FILTER` selects the files whose path contains it, instead of the [`SQL_CASES`].
#[tokio::test]
async fn cases_with_a_move_after_every_command() -> Result<()> {
    let mut files = files(&cases_dir())?;
    match std::env::var("SLT_PROXY_FILTER") {
        Ok(filter) => files.retain(|file| file.to_string_lossy().contains(&filter)),
        Err(_) => files = select_listed(files, SQL_CASES, |file, name| file.ends_with(name))?,
    }
    // This file reads the session's status counters, which restart in a move.
    files.retain(|file| !file.ends_with("server/monitoring.slt"));
    let mut db = Playground::start_configured(SETTINGS)?;
    let proxy = Proxy::start(&[localhost(db.ports.sql)], &["--move-after-every-command"])?;
    let failures = run_shard(proxy.port(), &files, 0, 1).await;
    ensure!(failures.is_empty(), "{} files differ:\n{}", failures.len(), failures.join("\n\n"));
    let moves = proxy.metric("moves_total")?;
    println!("{} files, {moves} moves, {} failed moves", files.len(), proxy.metric("failed_moves_total")?);
    ensure!(moves > 10 * files.len() as u64, "only {moves} moves");
    db.stop()
}

/// All other cases run with the default of `lower_case_table_names`.
#[tokio::test]
async fn names_follow_lower_case_table_names() -> Result<()> {
    for value in ["1", "2"] {
        let mut db = Playground::start_with(&["--lower-case-table-names", value])?;
        let file = cases_dir().with_file_name("name_case").join(format!("lower_case_{value}.slt"));
        run_file("127.0.0.1", db.ports.sql, &file, Mode::Check).await?;
        db.stop()?;
    }
    Ok(())
}

/// Runs the [`SQL_CASES`] through a load balancer, with every table and index split. `SLT_CLUSTER_FILTER`
/// selects the files whose path contains it instead.
#[tokio::test]
async fn cluster_runs_cases() -> Result<()> {
    let mut files = files(&cases_dir())?;
    match std::env::var("SLT_CLUSTER_FILTER") {
        Ok(filter) => files.retain(|file| file.to_string_lossy().contains(&filter)),
        Err(_) => files = select_for_cluster(files, SQL_CASES, |file, name| file.ends_with(name))?,
    }
    let mut failures = vec![];
    let mut split_count = 0;
    for files in files.chunks(FILES_PER_CLUSTER) {
        let nodes = BalancedCluster::start(SETTINGS)?;
        let splitter = Arc::new(Splitter::connect(&nodes.cluster.pd_endpoints()).await?);
        for file in files {
            match run_file_on_cluster(nodes.port, file, &splitter).await {
                Ok(()) => println!("ok    {}", file.display()),
                Err(e) => {
                    println!("FAIL  {}\n{e}", file.display());
                    failures.push(file.display().to_string());
                }
            }
        }
        failures.extend(nodes.check().err().map(|error| error.to_string()));
        split_count += splitter.split_count().await;
    }
    ensure!(failures.is_empty(), "{} files differ:\n{}", failures.len(), failures.join("\n"));
    ensure!(split_count > 0, "no table was split");
    println!("{} files, {split_count} splits", files.len());
    Ok(())
}

/// Runs cases against the TiKV stand-in, with every table split into several regions. `SLT_TIKV_FILTER`
/// selects the files whose path contains it instead of the short default selection.
#[tokio::test]
async fn cases_against_tikv() -> Result<()> {
    let selection = [
        "dml/update_delete.slt",
        "indexes/descending_indexes.slt",
        "indexes/index_order.slt",
        "server/deprecations.slt",
        "transactions/transactions.slt",
    ];
    let mut files = files(&cases_dir())?;
    match std::env::var("SLT_TIKV_FILTER") {
        Ok(filter) => files.retain(|file| file.to_string_lossy().contains(&filter)),
        Err(_) => files = select_listed(files, &selection, |file, name| file.ends_with(name))?,
    }
    let mut failures = vec![];
    let mut split_count = 0;
    for file in &files {
        match run_file_on_tikv(file).await {
            Ok(splits) => split_count += splits,
            Err(e) => failures.push(format!("{}\n{e:#}", file.display())),
        }
    }
    ensure!(failures.is_empty(), "{} files differ:\n{}", failures.len(), failures.join("\n\n"));
    ensure!(split_count > 0, "no table was split");
    Ok(())
}

/// A schedule that was recorded on MySQL.
struct RecordedSchedule {
    file: PathBuf,
    case: Case,
}

fn recorded_schedules() -> Result<Vec<RecordedSchedule>> {
    let mut schedules = Vec::new();
    for file in case_files()? {
        for case in Case::parse_all(&std::fs::read_to_string(&file)?)? {
            schedules.push(RecordedSchedule { file: file.clone(), case });
        }
    }
    ensure!(!schedules.is_empty(), "no schedules found");
    Ok(schedules)
}

/// Replays schedules that were recorded on MySQL. None may be cut short by another deadlock victim, except
/// where its title says so.
async fn replay_all(addresses: &[(String, u16)], schedules: &[RecordedSchedule]) -> Result<()> {
    let mut server = Server::connect(addresses, Engine::Rutile).await?;
    let mut failures = Vec::new();
    for RecordedSchedule { case, .. } in schedules {
        match replay(&mut server, case).await.with_context(|| case.title.clone())? {
            Verdict::Agrees => {}
            Verdict::OtherVictim if case.title.ends_with("(any victim)") => {}
            Verdict::OtherVictim => failures.push(format!("{}: another deadlock victim", case.title)),
            Verdict::Differs { position, actual } => {
                failures
                    .push(format!("{}\nexpected:\n{}actual:\n{actual}", case.title, case.steps[position]));
            }
        }
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

#[tokio::test]
async fn recorded_schedules_have_mysqls_outcomes() -> Result<()> {
    let mut db = Playground::start()?;
    replay_all(&[("127.0.0.1".to_owned(), db.ports.sql)], &recorded_schedules()?).await?;
    db.stop()
}

/// Replays the [`SCHEDULES`] with their sessions on different nodes.
#[tokio::test]
async fn cluster_replays_recorded_schedules() -> Result<()> {
    let has_name = |schedule: &RecordedSchedule, name: &str| {
        schedule.file.ends_with(name) || schedule.case.title == name
    };
    let schedules = select_for_cluster(recorded_schedules()?, SCHEDULES, has_name)?;
    let nodes = BalancedCluster::start("")?;
    replay_all(&nodes.servers(), &schedules).await?;
    nodes.check()
}

/// Plans use an index wherever MySQL does, and examine few rows.
#[tokio::test]
async fn plans_examine_few_rows() -> Result<()> {
    let mut db = Playground::start()?;
    let mut session = Session::open(&("127.0.0.1".to_owned(), db.ports.sql)).await?;
    let mut failures = plans::check_ranges(&mut session).await?;
    failures.extend(plans::check_bounds(&mut session).await?);
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    let mut findings = Vec::new();
    for seed in 1..=2 {
        findings.extend(plans::compare_with_forced(&mut session, seed, 3000, 100).await?);
    }
    // So few queries cannot resolve the limit of 1%, which `make fuzz-plans` checks.
    ensure!(findings.len() < 4, "2% of the plans are bad:\n{}", findings.join("\n"));
    drop(session);
    db.stop()
}

/// The rows for which a condition is true, false and NULL add up to the whole table.
#[tokio::test]
async fn ternary_logic_partitions_cover_the_table() -> Result<()> {
    let mut db = Playground::start()?;
    let server = FuzzTarget::new("127.0.0.1", db.ports.sql);
    for seed in 1..=40 {
        let mismatch = partition(&server, seed).await?;
        ensure!(mismatch.is_none(), "{}", mismatch.unwrap_or_default());
    }
    db.stop()
}

/// The first round turns all fast paths off, and the second some of them.
#[tokio::test]
async fn fast_paths_agree_with_general_paths() -> Result<()> {
    let mut db = Playground::start()?;
    for seed in 0..2 {
        if let Some(finding) = compare_fast_paths(&db, seed).await? {
            bail!("seed {seed}: {finding}");
        }
    }
    db.stop()
}

/// Variants of the statements in a few files neither harm the server nor depend on how they are executed. The
/// files are fixed, so that a new case does not change the statements. Delays are left to `make fuzz-sql`,
/// because other tests share the CPUs. Only the last round is hostile.
#[tokio::test]
async fn server_survives_mutated_statements() -> Result<()> {
    let files = [
        "aggregation/window_contexts.slt",
        "dml/update_delete.slt",
        "indexes/descending_indexes.slt",
        "queries/joins.slt",
        "subqueries/subqueries.slt",
    ];
    let corpus = Corpus::load(&files.map(|file| cases_dir().join(file)))?;
    let limits = Limits { latency: Duration::from_secs(60), scale: 100, ..Limits::default() };
    let mut db = Playground::start()?;
    let mut findings = vec![];
    for seed in 0..files.len() as u64 {
        let limits = Limits { is_hostile: seed + 1 == files.len() as u64, ..limits };
        let report = fuzz_mutations(&mut db, &corpus, limits, seed).await?;
        findings.extend(report.findings.iter().map(|finding| format!("seed {seed}: {finding}")));
    }
    ensure!(findings.is_empty(), "{}", findings.join("\n"));
    db.stop()
}
