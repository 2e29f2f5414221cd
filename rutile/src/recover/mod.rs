//! `rutile recover`: unsafe recovery after a majority of PD members or replicas is permanently lost.
//!
//! | Step | Input | Output |
//! |---|---|---|
//! | Report | The data directories of one machine | A `Report` |
//! | Plan | The reports of all surviving machines | A `RecoveryPlan`, with a summary of what may be lost |
//! | Apply | The plan, and the data directories of one machine | Directories that start in a new timeline |
//!
//! With one surviving machine, one command takes all three steps. Otherwise the operator copies the reports
//! and the plan as JSON files, so the recovery needs no network, certificates or timeouts.

mod plan;
mod scratch;
mod summary;
mod survivors;

use std::path::Path;

use rutile_kv_server::recover::Loss;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use self::plan::{RecoveryPlan, Report};
pub(crate) use self::scratch::remove_copies;
use self::survivors::Survivors;
pub(crate) use self::survivors::{MEMBER_MARKER, lock};
use crate::cli::RecoverArgs;
use crate::error::{Error, Result};

/// The version of the report and plan files.
const FORMAT: u32 = 1;

/// A report or a plan in a file.
#[derive(Serialize, Deserialize)]
struct Versioned<T> {
    format: u32,
    content: T,
}

/// Runs the steps that the arguments select.
///
/// # Errors
///
/// Fails if a directory is not a data directory or is in use, a file cannot be read or written, the survivors
/// are not enough for a plan, or a directory does not match the plan.
pub async fn run(args: &RecoverArgs) -> Result<()> {
    if args.reports.is_empty() {
        run_on_directories(args).await?;
    } else {
        compare_reports(args)?;
    }
    if args.dry_run {
        say!("Dry run: no data directory was changed.");
    }
    Ok(())
}

async fn run_on_directories(args: &RecoverArgs) -> Result<()> {
    for dir in args.data_dir.iter().chain(&args.pd_dir).chain(&args.kv_dir) {
        crate::release::check_directory(dir)?;
    }
    let given_plan: Option<RecoveryPlan> = args.plan.as_deref().map(read_file).transpose()?;
    crate::config::install_master_key(args.encryption_key.as_deref())?;
    let survivors = Survivors::open(args).await?;
    if let Some(path) = &args.write_report {
        write_file(path, &survivors.report()?)?;
        say!("Wrote {}. Pass the reports of all surviving machines to --reports.", path.display());
        return Ok(());
    }
    let plan = match given_plan {
        Some(plan) => {
            say!("{}", plan.summary.join("\n"));
            plan
        }
        None => make_plan(vec![survivors.report()?], args)?,
    };
    survivors.check(&plan)?;
    if args.dry_run {
        return Ok(());
    }
    survivors.apply(&plan)?;
    say!("Start this machine's processes, and never the lost ones.");
    say!("Add machines with empty data directories. A separate placement driver needs --replace.");
    if plan.stores.is_some() {
        say!("This is a new timeline. Run ADMIN CHECK TABLE on the tables that may have lost data.");
        say!("Provision the consumers of the binary log again.");
        say!("Continuous backups stop, and may hold the lost writes: restore those, then run BACKUP again.");
    }
    Ok(())
}

fn compare_reports(args: &RecoverArgs) -> Result<()> {
    if args.write_plan.is_none() && !args.dry_run {
        return Err(Error::Ctl("--reports needs --write-plan or --dry-run".into()));
    }
    let mut reports: Vec<Report> = Vec::new();
    for path in &args.reports {
        reports.push(read_file(path)?);
    }
    let plan = make_plan(reports, args)?;
    if let Some(path) = &args.write_plan {
        write_file(path, &plan)?;
        say!("Wrote {}. Apply it on every surviving machine with --plan.", path.display());
    }
    Ok(())
}

/// Makes a plan and prints its summary.
fn make_plan(reports: Vec<Report>, args: &RecoverArgs) -> Result<RecoveryPlan> {
    let plan = RecoveryPlan::new(reports, &args.survivors, rutile_pd::cluster::new_cluster_id())?;
    say!("{}", plan.summary.join("\n"));
    let mut ranges = plan.stores.iter().flat_map(|stores| &stores.ranges);
    if ranges.any(|range| range.loss == Loss::All) && !args.accept_empty_ranges && !args.dry_run {
        return Err(Error::Ctl(
            "some key ranges have no survivor; add the reports of the other survivors, restore a backup, or pass \
             --accept-empty-ranges"
                .into(),
        ));
    }
    Ok(plan)
}

pub(crate) fn file_error(path: &Path, error: impl std::fmt::Display) -> Error {
    Error::Ctl(format!("{}: {error}", path.display()))
}

fn read_file<T: DeserializeOwned>(path: &Path) -> Result<T> {
    let text = std::fs::read(path).map_err(|error| file_error(path, error))?;
    let file: Versioned<T> = serde_json::from_slice(&text).map_err(|error| file_error(path, error))?;
    if file.format == FORMAT { Ok(file.content) } else { Err(file_error(path, "another release wrote it")) }
}

fn write_file<T: Serialize>(path: &Path, content: &T) -> Result<()> {
    let text = serde_json::to_vec(&Versioned { format: FORMAT, content })
        .map_err(|error| file_error(path, error))?;
    if rutile_base::encryption::is_enabled() {
        eprintln!(
            "rutile: warning: {} is not encrypted, and has region boundaries; delete it afterwards",
            path.display()
        );
    }
    std::fs::write(path, text).map_err(|error| file_error(path, error))
}
