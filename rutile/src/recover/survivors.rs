//! The data directories that survive on one machine.

use std::fs::File;
use std::path::{Path, PathBuf};

use rutile_catalog::meta::DEFINITION_PREFIXES;
use rutile_kv_server::recover::{Plan, StoppedStore};
use rutile_pd::recover::{MemberReport, StoppedMember, Timeline};
use tempfile::TempDir;

use super::plan::{CatalogName, RecoveryPlan, Report};
use super::{file_error, scratch};
use crate::cli::RecoverArgs;
use crate::error::{Error, Result};
use crate::playground::{store_dir, store_error, stores_on_disk};

pub(crate) const MEMBER_MARKER: &str = "member.toml";

/// The opened directories, which stay locked until they are dropped.
#[derive(Default)]
pub(super) struct Survivors {
    members: Vec<Member>,
    stores: Vec<StoppedStore>,
    /// In a dry run, the copies that the fields above use, each with the lock of its original. They are
    /// dropped last.
    copies: Vec<(TempDir, Option<File>)>,
}

/// A PD member.
struct Member {
    dir: PathBuf,
    stopped: StoppedMember,
    /// `None` if its files are corrupt.
    report: Option<MemberReport>,
}

/// A plan's action for a PD member.
enum Action {
    /// The member is part of the new timeline already.
    Keep,
    /// The member becomes the only voter.
    Force,
    SetAside,
}

impl Survivors {
    /// Opens the directories that the arguments name, or in a dry run copies of them.
    pub(super) async fn open(args: &RecoverArgs) -> Result<Survivors> {
        let (pd_dirs, kv_dirs) = list_directories(args)?;
        let mut survivors = Survivors::default();
        for dir in pd_dirs {
            let stopped = StoppedMember::open(
                &survivors.working_dir(&dir, args.dry_run)?,
                rutile_base::encryption::master_key(),
            )?;
            let report = match stopped.report() {
                Ok(report) => Some(report),
                Err(rutile_pd::Error::Corrupt { reason, .. }) => {
                    say!("The placement driver on {} is corrupt, and is left out: {reason}.", dir.display());
                    None
                }
                Err(error) => return Err(error.into()),
            };
            survivors.members.push(Member { dir, stopped, report });
        }
        for dir in kv_dirs {
            let data_dir = survivors.working_dir(&dir, args.dry_run)?;
            let master_key = rutile_base::encryption::master_key().cloned();
            let config =
                rutile_kv_server::Config { data_dir, master_key, ..rutile_kv_server::Config::default() };
            let store = StoppedStore::open(&config).await.map_err(|error| store_error(&error))?;
            survivors.stores.push(store);
        }
        Ok(survivors)
    }

    /// Returns the directory to open in place of `dir`.
    fn working_dir(&mut self, dir: &Path, is_dry_run: bool) -> Result<PathBuf> {
        let lock = lock(dir)?;
        scratch::remove_copies(dir).map_err(|error| file_error(dir, error))?;
        if !is_dry_run {
            return Ok(dir.to_owned());
        }
        let copy = scratch::copy(dir).map_err(|error| {
            file_error(dir, format!("{error}; a dry run needs space for a copy of the Raft log"))
        })?;
        let path = copy.path().to_owned();
        self.copies.push((copy, lock));
        Ok(path)
    }

    pub(super) fn report(&self) -> Result<Report> {
        let mut stores = Vec::new();
        for store in &self.stores {
            let mut names = Vec::new();
            for prefix in DEFINITION_PREFIXES {
                let records = store.scan(prefix).map_err(|error| Error::Kv(error.to_string()))?;
                names.extend(records.iter().filter_map(|(key, value)| CatalogName::from_record(key, value)));
            }
            stores.push((store.report().clone(), names));
        }
        Ok(Report {
            members: self.members.iter().filter_map(|member| member.report.clone()).collect(),
            stores,
        })
    }

    /// Checks that a plan can be applied to all directories.
    pub(super) fn check(&self, plan: &RecoveryPlan) -> Result<()> {
        for member in &self.members {
            member.action(plan)?;
        }
        for store in &self.stores {
            let stores = plan.stores.as_ref().ok_or_else(|| Error::Ctl("the plan has no stores".into()))?;
            store.check(stores).map_err(|error| store_error(&error))?;
        }
        Ok(())
    }

    /// Applies a plan that has been checked. An interrupted call can be repeated.
    pub(super) fn apply(self, plan: &RecoveryPlan) -> Result<()> {
        if let Some(stores) = &plan.stores {
            for store in self.stores {
                let store_id = store.report().store_id;
                store.apply(stores).map_err(|error| store_error(&error))?;
                say!("Store {store_id} is recovered.");
            }
        }
        for member in &self.members {
            let dir = member.dir.display();
            match member.action(plan)? {
                Action::Keep => say!("The placement driver on {dir} has been recovered before."),
                Action::Force => {
                    member.stopped.force(plan.stores.as_ref().map(timeline).as_ref())?;
                    say!("The placement driver on {dir} is now the only member.");
                }
                Action::SetAside => {
                    let moved_to = member.stopped.set_aside()?;
                    say!("The placement driver on {dir} has been moved to {}.", moved_to.display());
                    say!(
                        "It joins again if its node's --join lists {}, or else with --replace.",
                        plan.member.name
                    );
                }
            }
        }
        Ok(())
    }
}

impl Member {
    fn action(&self, plan: &RecoveryPlan) -> Result<Action> {
        let Some(report) = &self.report else { return Ok(Action::SetAside) };
        let refuse = |reason: &str| {
            Err(Error::Ctl(format!("the placement driver on {} {reason}", self.dir.display())))
        };
        if plan.stores.as_ref().is_some_and(|stores| report.cluster_ids.contains(&stores.cluster_id())) {
            Ok(Action::Keep)
        } else if *report == plan.member {
            Ok(Action::Force)
        } else if report.incarnation == plan.member.incarnation {
            refuse("has changed since its report; write new reports on all survivors, and a new plan")
        } else if plan.retired.contains(&(report.incarnation, report.cluster_ids.clone())) {
            Ok(Action::SetAside)
        } else {
            refuse("is not in the plan")
        }
    }
}

fn timeline(plan: &Plan) -> Timeline {
    Timeline {
        cluster_ids: plan.cluster_ids.clone(),
        stores: plan.reports.iter().map(|report| report.store_id).collect(),
        regions: plan.ranges.iter().map(|range| plan.region(range)).collect(),
        last_id: plan.last_id,
        newest_commit: plan.newest_commit(),
    }
}

/// Returns the directories of the PD members and of the stores, after checking that none is in use.
fn list_directories(args: &RecoverArgs) -> Result<(Vec<PathBuf>, Vec<PathBuf>)> {
    let mut pd_dirs = args.pd_dir.clone();
    let mut kv_dirs = args.kv_dir.clone();
    // The plan may have set a member aside before.
    pd_dirs.retain(|dir| args.plan.is_none() || !dir.is_dir() || dir.join(MEMBER_MARKER).exists());
    for dir in &args.data_dir {
        pd_dirs.extend(Some(dir.join("pd")).filter(|pd_dir| pd_dir.join(MEMBER_MARKER).exists()));
        kv_dirs.extend((1..=stores_on_disk(dir).max(1)).map(|i| store_dir(dir, i)));
    }
    for (dirs, marker, component) in
        [(&kv_dirs, "db", "store"), (&pd_dirs, MEMBER_MARKER, "placement driver")]
    {
        for dir in dirs {
            if !dir.join(marker).exists() {
                return Err(Error::Ctl(format!(
                    "{} is not the data directory of a {component}",
                    dir.display()
                )));
            }
            lock(dir)?;
        }
    }
    Ok((pd_dirs, kv_dirs))
}

/// Locks a directory, unless it has no lock file.
pub(crate) fn lock(dir: &Path) -> Result<Option<File>> {
    let file = File::open(dir.join("LOCK")).ok();
    if file.as_ref().is_some_and(|file| file.try_lock().is_err()) {
        return Err(Error::Ctl(format!("a process is running on {}: stop it first", dir.display())));
    }
    Ok(file)
}
