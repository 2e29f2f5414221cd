//! `rutile import`: loads dumps and data files into a server over the MySQL protocol.
//!
//! MySQL's DDL statements run unchanged, and [MariaDB's](rutile_mariadb) are translated. Rows, whether from
//! INSERT statements or from data files, become one LOAD DATA LOCAL statement per table, which the server
//! runs as a bulk load if the table is empty. Several tables are imported concurrently. Each is imported
//! atomically and then recorded in the checkpoint.

pub mod args;
mod checkpoint;
mod csv;
mod foreign;
mod parquet;
mod plan;
mod script;
mod sources;
mod sql_reader;
mod values;

use std::future::Future;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use futures::future::LocalBoxFuture;
use futures::{StreamExt, TryStreamExt, stream};
use mysql_async::prelude::Queryable;
use rutile_transfer::error::Result;
use rutile_transfer::load::TableLoad;
use rutile_transfer::names::SourceNames;
use rutile_transfer::output::counted;
use rutile_transfer::progress::ImportProgress;
use rutile_transfer::remote::RemoteServer;

use self::checkpoint::Checkpoint;
use self::plan::DumpPlan;
use self::script::DumpRunner;
use self::sources::Sources;
use crate::args::ImportArgs;

/// State shared by all parts of an import.
pub struct Import {
    args: ImportArgs,
    server: RemoteServer,
    jobs: usize,
    progress: ImportProgress,
    checkpoint: Checkpoint,
    plan: DumpPlan,
    /// The databases, tables and views that exist or that the dumps have defined so far.
    names: SourceNames,
    /// The databases that the dumps have selected so far, and the tables into which they have inserted.
    used_names: SourceNames,
    /// An earlier run has imported some of the tables.
    is_resumed: bool,
}

impl Import {
    /// Checks a name that the import is about to drop or create. If the target stores the name in lower case,
    /// an existing object may have been spelled differently, unless the checkpoint shows that it is the
    /// import's own.
    fn claim(&self, name: &str) -> Result<()> {
        if !self.names.loses_spelling(name) || self.checkpoint.has_claimed(name) {
            return Ok(());
        }
        self.names.check_unused(name)?;
        self.checkpoint.claim(name)
    }

    /// Waits for a table's load to finish and records it in the checkpoint.
    async fn finish(&self, load: TableLoad) -> Result<()> {
        let name = load.name.to_string();
        let (rows, warnings) = load.finish().await?;
        for warning in warnings {
            self.progress.print_line(&format!("warning: {warning}"));
        }
        self.progress.add_rows(rows);
        self.checkpoint.add(&name)
    }

    async fn run(self: &Arc<Self>, sources: Sources) -> Result<()> {
        let file_names = SourceNames::new(self.names.case);
        for name in sources.inserts.keys().chain(sources.csv.keys()).chain(sources.parquet.keys()) {
            file_names.add_table(name)?;
        }
        let database = self.args.database.clone().unwrap_or_default();
        for (database, path) in &sources.schemas {
            self.run_file(database, std::slice::from_ref(path)).await?;
        }
        for path in &sources.dumps {
            if !self.args.dialect.is_mysql_family() {
                Box::pin(foreign::load(self, path, self.args.dialect)).await?;
                continue;
            }
            self.run_file(&database, std::slice::from_ref(path)).await?;
        }
        let statements =
            sources.inserts.iter().filter(|(name, _)| !self.checkpoint.contains(&name.to_string()));
        let statements = statements.map(|(name, files)| boxed(self.run_file(&name.database, files)));
        let fields = sources.csv.iter().filter(|(name, _)| !self.checkpoint.contains(&name.to_string()));
        let fields = fields.map(|(name, files)| boxed(csv::load(self, name.clone(), files)));
        let columns = sources.parquet.iter().filter(|(name, _)| !self.checkpoint.contains(&name.to_string()));
        let columns = columns.map(|(name, files)| boxed(parquet::load(self, name.clone(), files)));
        let tables: Vec<_> = statements.chain(fields).chain(columns).collect();
        stream::iter(tables).buffer_unordered(self.jobs).try_collect::<()>().await?;
        for (database, path) in &sources.post_data {
            self.run_file(database, std::slice::from_ref(path)).await?;
        }
        Ok(())
    }

    async fn run_file(self: &Arc<Self>, database: &str, files: &[PathBuf]) -> Result<()> {
        let mut script = DumpRunner::new(self, database).await?;
        for path in files {
            script.run(path, database).await?;
        }
        script.finish().await
    }
}

fn boxed<'a>(
    load: impl Future<Output = Result<()>> + Send + 'a,
) -> futures::future::BoxFuture<'a, Result<()>> {
    Box::pin(load)
}

/// Runs the command. The caller handles `--follow`, which starts a migration instead.
///
/// # Errors
///
/// Fails if a source cannot be read or parsed, the checkpoint is unusable, or the server rejects a statement.
pub fn run(args: &ImportArgs) -> LocalBoxFuture<'_, Result<()>> {
    Box::pin(async move {
        let sources = Sources::find(args)?;
        let server = RemoteServer::from_args(&args.to)?;
        let progress = ImportProgress::default();
        for file in sources.files() {
            progress.expect_bytes(file.metadata().map_or(0, |metadata| metadata.len()));
        }
        let plan = DumpPlan::check(&sources, args, &progress)?;
        let names = SourceNames::of_target(&server).await?;
        let target: Option<String> = server.connect("").await?.query_first("SELECT @@server_uuid").await?;
        let target = target.unwrap_or_default();
        let checkpoint = Checkpoint::open(args.checkpoint.clone(), &args.sources, &target, names.case)?;
        let is_resumed = checkpoint.count() > 0;
        if is_resumed {
            progress.print_line(&format!(
                "{} tables are already imported ({})",
                checkpoint.count(),
                args.checkpoint.display()
            ));
        }
        let jobs = args.jobs.max(1);
        let used_names = SourceNames::new(names.case);
        let import = Arc::new(Import {
            args: args.clone(),
            server,
            jobs,
            progress,
            checkpoint,
            plan,
            names,
            used_names,
            is_resumed,
        });
        let start = Instant::now();
        import.progress.show();
        let subject: Vec<_> = args.sources.iter().map(|path| path.display().to_string()).collect();
        let result =
            import.progress.run_reported(&import.server, &subject.join(", "), import.run(sources)).await;
        import.progress.end();
        match result {
            Ok(()) => {
                let rows = import.progress.rows();
                let tables = counted(import.checkpoint.count(), "table");
                let seconds = start.elapsed().as_secs_f64();
                import.progress.print_line(&format!("{rows} rows, {tables} in {seconds:.1} s"));
                import.checkpoint.remove();
                Ok(())
            }
            Err(error) => {
                match import.checkpoint.count() {
                    0 => import.checkpoint.remove(),
                    count => {
                        let path = import.args.checkpoint.display();
                        import.progress.print_line(&format!(
                            "{count} tables were imported; rerun the command to resume ({path})"
                        ));
                    }
                }
                Err(error)
            }
        }
    })
}
