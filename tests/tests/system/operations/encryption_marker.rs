//! Encryption at rest: a marker is written through every path to the disk, and searched for in every file.
//! The statements that concern encryption are then tested on the same clusters.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use memchr::memmem;
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, OptsBuilder, WhiteListFsHandler};
use rutile_tests::cluster::Cluster;
use rutile_tests::process::{ServerProcess, words};
use rutile_tests::wait::{until_async, wait_until};

/// Neither it nor its hexadecimal form has a letter that [`tags_in`] drops.
const MARKER: &str = "qxsecretqx";
/// The suffixes of the marker, which tell by which statement it was written.
const TAGS: [&str; 5] = ["", "-load", "-txn", "-split", "-error"];
/// Enough rows of a kilobyte for a bulk load, and for everything to spill.
const ROWS: u64 = 20_000;
const KV_SETTINGS: &str =
    "[engine]\nwrite-buffer-size = '4MiB'\n[copr]\ncolumn-cache-size = '2MiB'\ncolumn-files-size = '64MiB'\n";
const ROTATE: &str = "ALTER INSTANCE ROTATE INNODB MASTER KEY";

/// The source files that create temporary files, as the fault `keep-temporary-files` puts them into their
/// names.
const TEMPORARY_FILES: [&str; 8] = [
    "kv-copr-src-spill",
    "client-src-feed-sorter",
    "runs-src-run",
    "binlog-src-service-rows",
    "executor-src-bulk-sort",
    "executor-src-context-local_file",
    "executor-src-context-batch_file",
    "operators-src-spill",
];
/// A part of the path of each other kind of file, with the tag that it holds without encryption.
const NAMED_FILES: [(&str, &str); 9] = [
    ("node-1/kv-1/raft/", "-txn"),
    // Flushed and compacted, ingested, and received as a snapshot.
    ("node-1/kv-1/db/", "-txn"),
    ("node-1/kv-1/db/", "-load"),
    ("node-2/kv-1/db/", "-load"),
    ("node-1/pd/raft/log-", "-split"),
    ("node-1/pd/raft/snapshot-", "-split"),
    ("node-2/pd/raft/snapshot-", "-split"),
    ("node-1/slow.log", "-txn"),
    ("node-1.log", "-error"),
];

/// Returns the tags that follow the marker, in bytes or in hexadecimal. Memcomparable encoding, however often
/// it is applied, only inserts bytes 0xFF into it.
fn tags_in(mut bytes: Vec<u8>) -> Vec<&'static str> {
    bytes.retain(|byte| !matches!(byte, 0xff | b'f' | b'F'));
    let has = |text: &str| memmem::find(&bytes, text.as_bytes()).is_some();
    let has_tag = |tag: &&str| {
        let text = format!("{MARKER}{tag}");
        let hex: String =
            text.bytes().flat_map(|byte| format!("{byte:02x}").into_bytes()).map(char::from).collect();
        has(&text) || has(&hex.replace('f', "")) || has(&hex.replace('f', "").to_uppercase())
    };
    if has_tag(&"") { TAGS.into_iter().filter(has_tag).collect() } else { Vec::new() }
}

fn entries(dir: impl AsRef<Path>) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// Returns the name of each file below `dir`, and the path at which it can be read.
fn named_files(dir: &Path) -> Vec<(String, PathBuf)> {
    let list = |path: PathBuf| {
        if path.is_dir() { named_files(&path) } else { vec![(path.display().to_string(), path)] }
    };
    entries(dir).flat_map(list).collect()
}

/// Like [`named_files`], for the deleted files that a process has open.
fn deleted_files(process: &ServerProcess) -> Vec<(String, PathBuf)> {
    let describe = |path: PathBuf| Some((fs::read_link(&path).ok()?.display().to_string(), path));
    let open = entries(format!("/proc/{}/fd", process.pid())).filter_map(describe);
    open.filter(|(name, path)| name.ends_with("(deleted)") && path.is_file()).collect()
}

/// Returns the names of the files that hold the marker, with its tags.
fn search(cluster: &Cluster) -> BTreeSet<(String, &'static str)> {
    let mut files = named_files(cluster.dir());
    let mut found = BTreeSet::new();
    files.extend(cluster.nodes.iter().flat_map(deleted_files));
    for (name, path) in files {
        // A file may have been removed meanwhile.
        found.extend(tags_in(fs::read(path).unwrap_or_default()).into_iter().map(|tag| (name.clone(), tag)));
    }
    found
}

fn spawn(node: &mut ServerProcess, key_file: Option<&Path>) -> Result<()> {
    node.args.extend(words(&["--memory-limit", "1GiB"]));
    if let Some(path) = key_file {
        node.args.extend(words(&["--encryption-key", &path.display().to_string()]));
    }
    node.arm_faults();
    node.inject("no-compression\nkeep-temporary-files\n")?;
    node.spawn()
}

/// Connects to the first node as soon as it accepts connections. `files` are those that it may ask for.
async fn connect(cluster: &Cluster, user: &str, files: &[PathBuf]) -> Result<Conn> {
    let options = OptsBuilder::default()
        .ip_or_hostname("127.0.0.1")
        .tcp_port(cluster.sql_addresses()[0].port())
        .user(Some(user))
        .prefer_socket(Some(false))
        .local_infile_handler(Some(WhiteListFsHandler::new(files.to_vec())));
    until_async("the node accepts connections", async || Ok(Conn::new(options.clone()).await.is_ok()))
        .await?;
    Ok(Conn::new(options).await?)
}

/// Returns a statement's error, or else its warnings, as `number message`.
async fn outcome(conn: &mut Conn, sql: &str) -> Result<String> {
    match conn.query_drop(sql).await {
        Ok(()) => {
            let warnings: Vec<(String, u16, String)> = conn.query("SHOW WARNINGS").await?;
            Ok(warnings
                .iter()
                .map(|(_, code, text)| format!("warning {code} {text}"))
                .collect::<Vec<_>>()
                .join("\n"))
        }
        Err(mysql_async::Error::Server(error)) => Ok(format!("error {} {}", error.code, error.message)),
        Err(error) => Err(error.into()),
    }
}

/// Checks the start of a statement's [`outcome`]. An empty one stands for success without warnings.
async fn expect(conn: &mut Conn, sql: &str, start: &str) -> Result<()> {
    let outcome = outcome(conn, sql).await?;
    ensure!(outcome.starts_with(start) && outcome.is_empty() == start.is_empty(), "{sql}: {outcome}");
    Ok(())
}

/// Writes the marker on a single node. Random bytes surround it, so that it survives the binlog's
/// compression.
async fn write_marker(cluster: &Cluster, outside: &Path) -> Result<()> {
    let input = outside.join("rows.tsv");
    let rows: Vec<String> = (0..ROWS).map(|id| format!("{id}\t{MARKER}-load-{id:050}\n")).collect();
    fs::write(&input, rows.concat())?;
    let mut conn = connect(cluster, "root", std::slice::from_ref(&input)).await?;
    for sql in [
        "CREATE DATABASE IF NOT EXISTS test".to_owned(),
        "USE test; SET GLOBAL rutile_binlog = ON, GLOBAL slow_query_log = ON, GLOBAL event_scheduler = ON"
            .to_owned(),
        "SET long_query_time = 0, rutile_result_cache = OFF".into(),
        "CREATE TABLE s (id INT PRIMARY KEY, name VARBINARY(100), UNIQUE KEY by_name (name))".into(),
        "CREATE TABLE t (id INT PRIMARY KEY, pad VARBINARY(2000)); CREATE TABLE u LIKE t".into(),
        format!("SPLIT TABLE s INDEX by_name BY ('{MARKER}-split')"),
        format!("INSERT INTO s VALUES (1, '{MARKER}-error'), (2, 'a'), (3, 'b')"),
        format!("CREATE EVENT e ON SCHEDULE EVERY 1 SECOND DO INSERT INTO s VALUES (4, '{MARKER}-error')"),
        "SET rutile_mem_quota_query = 48000000".into(),
        format!(
            "LOAD DATA LOCAL INFILE '{}' INTO TABLE t (id, @name) SET pad = CONCAT(BINARY LEFT(@name, 15), RANDOM_BYTES(1000))",
            input.display()
        ),
        "SET rutile_mem_quota_query = 16000000".into(),
        "SELECT MAX(id) FROM (SELECT pad, id FROM t ORDER BY pad, id DESC LIMIT 1000000) sorted".into(),
        "SELECT STRAIGHT_JOIN MAX(CONCAT(x.pad, y.name)) FROM t x JOIN s y".into(),
        "SET rutile_mem_quota_query = DEFAULT; BEGIN".into(),
        format!("INSERT INTO u SELECT id, CONCAT('{MARKER}-txn', RANDOM_BYTES(1000)) FROM t"),
        "COMMIT".into(),
    ] {
        conn.query_drop(&sql).await.map_err(|error| anyhow::anyhow!("{sql}: {error}"))?;
    }
    expect(&mut conn, &format!("INSERT INTO s VALUES {MARKER}"), "error 1064").await?;
    conn.query_drop("SELECT 1 AS last_slow_query; SET long_query_time = DEFAULT").await?;
    until_async("the binlog has all rows", async || {
        let files: Vec<(String, u64, String)> = conn.query("SHOW BINARY LOGS").await?;
        Ok(files.iter().map(|(_, size, _)| size).sum::<u64>() > 2 * ROWS * 1000)
    })
    .await?;
    // The column cache spills what is scanned repeatedly.
    for _ in 0..3 {
        let length: Option<u64> = conn.query_first("SELECT SUM(LENGTH(pad)) FROM t").await?;
        ensure!(length == Some(ROWS * 1015), "{length:?}");
    }
    wait_until("the logs are written", || {
        let slow_log = fs::read(cluster.dir().join("node-1/slow.log"))?;
        Ok(memmem::find(&slow_log, b"last_slow_query").is_some()
            && cluster.nodes[0].log().contains("event failed"))
    })?;
    conn.query_drop("DROP EVENT e").await?;
    let kept = deleted_files(&cluster.nodes[0]);
    for kind in TEMPORARY_FILES {
        ensure!(kept.iter().any(|(name, _)| name.contains(kind)), "nothing was spilled by {kind}");
    }
    Ok(())
}

/// Writes the marker, grows the cluster to `nodes`, and returns what the searches before and after that have
/// found.
async fn run(
    nodes: usize,
    outside: &Path,
    key_file: Option<&Path>,
) -> Result<(Cluster, BTreeSet<(String, &'static str)>)> {
    let mut cluster = Cluster::of_nodes(1, KV_SETTINGS)?;
    let config = cluster.dir().join("node.toml");
    fs::write(
        &config,
        format!("{}[sql]\nbackup-dir = '{}'\n", fs::read_to_string(&config)?, outside.display()),
    )?;
    // The first node founds the cluster alone.
    let args = &mut cluster.nodes[0].args;
    args.truncate(args.iter().position(|arg| arg == "--join").unwrap_or(args.len()));
    spawn(&mut cluster.nodes[0], key_file)?;
    write_marker(&cluster, outside).await?;
    let mut found = search(&cluster);
    for index in 1..nodes {
        cluster.define_node()?;
        spawn(&mut cluster.nodes[index], key_file)?;
    }
    wait_until("every region has its replicas", || {
        let is_replicated = cluster.regions()?.iter().all(|region| region.stores.len() == nodes);
        Ok(is_replicated && !cluster.ctl(&["regions"])?.contains("learner"))
    })?;
    found.extend(search(&cluster));
    Ok((cluster, found))
}

/// Returns the distinct states of the stores and PD members.
async fn states(conn: &mut Conn) -> Result<Vec<String>> {
    let sql = "SELECT DISTINCT CONCAT_WS(' ', encrypted, master_key_id) FROM information_schema.rutile_encryption_status";
    Ok(conn.query(sql).await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn marker_is_in_every_kind_of_file_without_a_key() -> Result<()> {
    let outside = tempfile::tempdir()?;
    let (cluster, found) = run(2, outside.path(), None).await?;
    for (kind, tag) in TEMPORARY_FILES.map(|kind| (kind, "")).into_iter().chain(NAMED_FILES) {
        let is_found = found.iter().any(|(name, found_tag)| name.contains(kind) && *found_tag == tag);
        ensure!(is_found, "no {MARKER}{tag} in {kind}: {found:#?}");
    }

    let mut conn = connect(&cluster, "root", &[]).await?;
    ensure!(states(&mut conn).await? == ["NO"]);
    for (sql, start) in [
        (ROTATE, "error 3185"),
        ("CREATE DATABASE e DEFAULT ENCRYPTION = 'Y'", "error 3185"),
        ("CREATE TABLE test.e ENCRYPTION = 'y' SELECT 1 AS a", "error 3185"),
        ("ALTER TABLE test.s ENCRYPTION = 'Y'", "error 3185"),
        ("ALTER TABLE test.s ENCRYPTION = 'x'", "error 3184"),
        ("ALTER DATABASE test ENCRYPTION = 'x'", "error 1525"),
        ("CREATE USER plain", ""),
    ] {
        expect(&mut conn, sql, start).await?;
    }
    let backup =
        outcome(&mut conn, &format!("BACKUP TABLE test.s TO 'file://{}/b'", outside.path().display()))
            .await?;
    ensure!(!backup.contains("error") && !backup.contains("9160"), "{backup}");
    let mut plain = connect(&cluster, "plain", &[]).await?;
    ensure!(states(&mut plain).await?.is_empty());
    expect(&mut plain, ROTATE, "error 1227").await?;
    conn.query_drop("GRANT ENCRYPTION_KEY_ADMIN ON *.* TO plain").await?;
    expect(&mut connect(&cluster, "plain", &[]).await?, ROTATE, "error 3185").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn marker_is_in_no_file_with_a_key() -> Result<()> {
    let outside = tempfile::tempdir()?;
    let key_file = outside.path().join("key");
    let old_key = "1".repeat(64);
    let new_key = "2".repeat(64);
    fs::write(&key_file, &old_key)?;
    let (cluster, found) = run(3, outside.path(), Some(&key_file)).await?;
    ensure!(found.is_empty(), "{found:#?}");

    let mut conn = connect(&cluster, "root", &[]).await?;
    expect(&mut conn, "CREATE DATABASE e /*!80016 DEFAULT ENCRYPTION='Y' */", "").await?;
    expect(&mut conn, "CREATE TABLE e.t (a INT PRIMARY KEY) /*!80016 ENCRYPTION='Y' */", "").await?;
    for (verb, name, options, is_warned) in [
        ("BACKUP", "a", "", true),
        ("BACKUP", "b", "ENCRYPTION_PASSWORD = 'p'", false),
        ("EXPORT", "c", "", true),
    ] {
        let sql = format!("{verb} TABLE e.t TO 'file://{}/{name}' {options}", outside.path().display());
        let outcome = outcome(&mut conn, &sql).await?;
        ensure!(!outcome.starts_with("error") && outcome.contains("9160") == is_warned, "{sql}: {outcome}");
    }

    let before = states(&mut conn).await?;
    ensure!(before.len() == 1 && before[0].starts_with("YES "), "{before:?}");
    expect(&mut conn, ROTATE, "warning 9160").await?;
    fs::write(&key_file, "no key")?;
    expect(&mut conn, ROTATE, "error 9160").await?;
    ensure!(states(&mut conn).await? == before);

    // A node that is down is named, and gets the new key when it starts.
    fs::write(&key_file, format!("{new_key}\n{old_key}\n"))?;
    cluster.nodes[2].kill();
    let mut last = String::new();
    until_async("the rotation reports the node", async || {
        last = outcome(&mut conn, ROTATE).await?;
        Ok(last.starts_with("error 9160"))
    })
    .await?;
    ensure!(last.matches("store at").count() == 1, "{last}");
    cluster.nodes[2].spawn()?;
    until_async("all nodes have the new key", async || {
        Ok(states(&mut conn).await.is_ok_and(|after| after.len() == 1 && after != before))
    })
    .await?;

    // No directory needs the old key any longer.
    fs::write(&key_file, &new_key)?;
    cluster.nodes[0].kill();
    cluster.nodes[0].spawn()?;
    let mut conn = connect(&cluster, "root", &[]).await?;
    until_async("the rows are read", async || {
        Ok(matches!(conn.query_first::<u64, _>("SELECT COUNT(*) FROM test.u").await, Ok(Some(ROWS))))
    })
    .await
}

#[test]
fn search_sees_through_encodings() {
    for text in [&b"..qxs\xffecretqx-\xff\xffload"[..], b"717873FF656372657471782D6C6F6164"] {
        assert_eq!(tags_in(text.to_vec()), ["", "-load"]);
    }
    assert!(tags_in(b"qxsecret".to_vec()).is_empty());
}
