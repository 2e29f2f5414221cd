//! Starts the [job runner](rutile_cluster::jobs) of an SQL server for each kind of job.

use std::sync::Arc;

use rutile_backup::BackupTasks;
use rutile_backup::clone::Clones;
use rutile_base::{MemoryTracker, supervisor};
use rutile_binlog::service::{BinlogRetention, BinlogSequencer};
use rutile_cluster::jobs::JobKind;
use rutile_ddl::backfill::subtasks::BackfillSubtasks;
use rutile_ddl::job::failover::SchemaChanges;
use rutile_ddl::job::history::HistoryPruning;
use rutile_ddl::job_context::JobHost;
use rutile_statistics::auto_analyze::AutoAnalyzer;
use tokio::task::JoinHandle;
use tokio_util::task::TaskTracker;

use crate::instance::{Instance, VERSION};
use crate::job_list;
use crate::replica::{Acceptor, Replication};
use crate::ttl::RowExpiry;

/// Starts the jobs of the binary log. They come first, because turning the log on at startup waits for its
/// sequencer.
pub fn start_binlog(instance: &Instance) -> Vec<JoinHandle<()>> {
    let kinds: Vec<Arc<dyn JobKind>> = vec![
        Arc::new(BinlogSequencer { binlog: Arc::clone(&instance.binlog), server_version: VERSION }),
        Arc::new(BinlogRetention::new(Arc::clone(&instance.binlog))),
    ];
    spawn_runners(instance, kinds)
}

/// Starts the other jobs, and returns the tasks that a shutdown aborts. The transactions of row expiry are
/// registered in `connections`, and `acceptor` serves the connections of replication.
pub fn start(instance: &Arc<Instance>, connections: TaskTracker, acceptor: Acceptor) -> Vec<JoinHandle<()>> {
    job_list::serve(instance);
    let catalog = &instance.catalog;
    let host = JobHost {
        catalog: Arc::clone(catalog),
        statistics: Arc::clone(&instance.statistics),
        vector_indexes: Arc::clone(&instance.vector_indexes),
        memory: Arc::new(MemoryTracker::with_budget(&instance.memory, 0)),
    };
    let settings = Arc::clone(instance);
    let analyzer = AutoAnalyzer::new(
        Arc::clone(catalog),
        Arc::clone(&instance.statistics),
        Arc::clone(&instance.memory),
        Box::new(move || settings.auto_analyze()),
    );
    let kinds: Vec<Arc<dyn JobKind>> = vec![
        Arc::new(SchemaChanges(host.clone())),
        Arc::new(BackfillSubtasks(host.clone())),
        Arc::new(Clones::new(host)),
        Arc::new(HistoryPruning(Arc::clone(catalog))),
        Arc::new(BackupTasks::new(Arc::clone(catalog), instance.config.storage_policy())),
        Arc::new(RowExpiry::new(Arc::clone(instance), connections)),
        Arc::new(analyzer),
        Arc::new(Replication { instance: Arc::clone(instance), acceptor }),
    ];
    spawn_runners(instance, kinds)
}

fn spawn_runners(instance: &Instance, kinds: Vec<Arc<dyn JobKind>>) -> Vec<JoinHandle<()>> {
    let spawn =
        |kind: Arc<dyn JobKind>| supervisor::spawn(kind.name(), Arc::clone(&instance.catalog).run_jobs(kind));
    kinds.into_iter().map(spawn).collect()
}
