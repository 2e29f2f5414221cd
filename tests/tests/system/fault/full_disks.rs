//! Freeing space on a full disk. `raft.disk-capacity` makes the disk small, which needs no privileges.
//!
//! The Raft log stays below the size at which it is purged. So all data takes twice its size, of which half
//! can be freed.

use anyhow::{Result, ensure};
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use rutile_tests::process::Playground;
use rutile_tests::wait::until_async;

/// The filters of empty memtables count as used space, and by default grow with the machine's memory.
const SETTINGS: &str = "[sql]\ngc-life-time = '1s'\n[kv.gc]\npoll-interval = '100ms'\n\
    [kv.engine]\nwrite-buffer-size = '4MiB'\n[kv.raft]\nstore-heartbeat-interval = '200ms'\n";
/// A batch has 50 rows of 5 KB.
const BATCH_ROWS: u64 = 50;

/// Returns the settings for a disk that has this much space above its reserve.
fn small_disk(usable_mib: u64) -> String {
    format!("{SETTINGS}disk-reserve = '96MiB'\ndisk-capacity = '{}MiB'\n", 96 + usable_mib)
}

/// A connection that inserts batches of rows that cannot be compressed.
struct Writer {
    conn: Conn,
    next_id: u64,
}

impl Writer {
    async fn start(db: &Playground, tables: &[&str]) -> Result<Writer> {
        let mut conn = db.connect("").await?;
        conn.query_drop("CREATE DATABASE d; USE d").await?;
        for table in tables {
            conn.query_drop(format!("CREATE TABLE {table} (id INT PRIMARY KEY, data BLOB)")).await?;
        }
        Ok(Writer { conn, next_id: 0 })
    }

    async fn try_insert(&mut self, table: &str) -> mysql_async::Result<()> {
        let data = ["RANDOM_BYTES(1000)"; 5].join(", ");
        let rows: Vec<String> =
            (0..BATCH_ROWS).map(|row| format!("({}, CONCAT({data}))", self.next_id + row)).collect();
        self.next_id += BATCH_ROWS;
        self.conn.query_drop(format!("INSERT INTO {table} VALUES {}", rows.join(", "))).await
    }

    /// Inserts this many batches, and waits whenever one is refused.
    async fn insert(&mut self, table: &str, batches: u64) -> Result<()> {
        for _ in 0..batches {
            until_async("a write is accepted", async || Ok(self.try_insert(table).await.is_ok())).await?;
        }
        Ok(())
    }

    /// Inserts batches until the disk stays full, and returns their number.
    async fn fill(&mut self, table: &str) -> Result<u64> {
        let mut inserted = 0_u64;
        let mut refused = 0_u64;
        let is_full = async || {
            match self.try_insert(table).await {
                Ok(()) => (inserted, refused) = (inserted + 1, 0),
                Err(error) => refused += u64::from(error.to_string().contains("is full")),
            }
            Ok(refused >= 20)
        };
        until_async("the disk is full", is_full).await?;
        Ok(inserted)
    }

    /// Repeats a statement until it succeeds. On a busy machine, the short GC life time can fail one.
    async fn run(&mut self, statement: &str) -> Result<()> {
        until_async(statement, async || Ok(self.conn.query_drop(statement).await.is_ok())).await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drop_and_delete_free_a_full_disk_also_after_a_backup() -> Result<()> {
    let db = Playground::start_configured(&small_disk(32))?;
    let mut writer = Writer::start(&db, &["dropped", "deleted", "last"]).await?;
    let location = db.data_dir().with_file_name("backup");
    writer.run(&format!("BACKUP DATABASE d TO 'file://{}'", location.display())).await?;
    let batches = writer.fill("dropped").await?;
    ensure!(batches >= 8, "{}", db.log());

    writer.run("DROP TABLE IF EXISTS dropped").await?;
    writer.insert("deleted", batches / 4).await?;
    writer.fill("deleted").await?;

    writer.run("DELETE FROM deleted").await?;
    writer.insert("last", batches / 8).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn purge_frees_a_full_disk_although_garbage_collection_is_held() -> Result<()> {
    // The table has 16 MB, and the binary log as much. So 65 MB are used before the purge, and 49 MB after
    // it.
    const BATCHES: u64 = 64;
    let mut db = Playground::start_configured(SETTINGS)?;
    let mut writer = Writer::start(&db, &["logged", "later"]).await?;
    writer.run("SET GLOBAL rutile_binlog = ON").await?;
    writer.insert("logged", BATCHES).await?;
    writer.run("FLUSH BINARY LOGS").await?;
    drop(writer);
    db.stop()?;
    std::fs::write(db.data_dir().with_file_name("rutile.toml"), small_disk(57))?;
    db.spawn()?;

    let mut writer = Writer { conn: db.connect("d").await?, next_id: 0 };
    let mut reader = db.connect("d").await?;
    reader.query_drop("START TRANSACTION WITH CONSISTENT SNAPSHOT").await?;
    let refused = writer.try_insert("later").await;
    ensure!(refused.as_ref().is_err_and(|error| error.to_string().contains("is full")), "{refused:?}");
    let files: Vec<(String, u64, String)> = writer.conn.query("SHOW BINARY LOGS").await?;
    ensure!(files.len() > 1 && files[0].0 == "binlog.000001", "{files:?}");
    writer.run(&format!("PURGE BINARY LOGS TO '{}'", files[files.len() - 1].0)).await?;
    writer.insert("later", 1).await?;
    let rows: Option<u64> = reader.query_first("SELECT COUNT(*) FROM logged").await?;
    ensure!(rows.is_some_and(|rows| rows >= BATCHES * BATCH_ROWS), "{rows:?}");
    Ok(())
}
