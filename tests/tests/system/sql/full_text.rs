//! Full-text search on generated corpora: the index agrees with a scan, and both agree with InnoDB.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result, ensure};
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rutile_tests::process::{Playground, SqlServer, connect};

/// The vocabulary for the built-in parser, and for the ngram parser.
const WORDS: &[&str] = &[
    "apple", "Apples", "applet", "app", "the", "banana", "of", "band", "café", "cafe", "xy", "zebra", "2024",
    "stop_me", "lemon", "mango", "melon", "kiwi",
];
const NGRAM_WORDS: &[&str] =
    &["数据", "数据库", "管理", "系统", "库", "据库管", "xy", "xyz", "bc", "abc", "z"];
const MODES: [&str; 5] =
    ["", "IN BOOLEAN MODE", "IN BOOLEAN MODE", "IN BOOLEAN MODE", "WITH QUERY EXPANSION"];

/// A generator of documents and searches.
struct Corpus {
    rng: StdRng,
    words: &'static [&'static str],
}

impl Corpus {
    fn new(seed: u64, words: &'static [&'static str]) -> Corpus {
        Corpus { rng: StdRng::seed_from_u64(seed), words }
    }

    fn pick(&mut self, choices: &[&'static str]) -> &'static str {
        choices.choose(&mut self.rng).expect("there are choices")
    }

    /// Returns a word. Earlier words of the vocabulary are more frequent.
    fn word(&mut self) -> &'static str {
        let end = self.rng.random_range(3..=self.words.len());
        self.pick(&self.words[..end])
    }

    fn text(&mut self) -> String {
        (0..self.rng.random_range(1..8))
            .map(|_| [self.word(), self.pick(&[" ", " ", ", ", "-"])].concat())
            .collect()
    }

    fn insert(&mut self, rows: usize) -> String {
        let rows: Vec<String> =
            (1..=rows).map(|id| format!("({id}, '{}', '{}')", self.text(), self.text())).collect();
        format!("INSERT INTO docs VALUES {}", rows.join(", "))
    }

    fn clauses(&mut self, depth: usize) -> String {
        let clause = |corpus: &mut Corpus| {
            let operator = corpus.pick(&["", "", "", "", "+", "+", "-", "~", "<", ">"]);
            let operand = match corpus.rng.random_range(0..10) {
                0 => format!("{}*", corpus.word().chars().take(3).collect::<String>()),
                1 => format!("\"{} {}\"", corpus.word(), corpus.word()),
                2 => format!("\"{} {}\" @{}", corpus.word(), corpus.word(), corpus.rng.random_range(0..6)),
                3 if depth < 3 => format!("({})", corpus.clauses(depth + 1)),
                _ => corpus.word().to_owned(),
            };
            format!("{operator}{operand}")
        };
        (0..self.rng.random_range(1..5)).map(|_| clause(self)).collect::<Vec<_>>().join(" ")
    }

    fn search(&mut self) -> String {
        format!("MATCH (a, b) AGAINST ('{}' {})", self.clauses(0), self.pick(&MODES))
    }
}

/// Returns the ids and the relevance of the rows that the index finds, in its order.
async fn by_index(conn: &mut Conn, search: &str) -> Result<Vec<(i64, f64)>> {
    conn.query(format!("SELECT id, {search} FROM docs WHERE {search}"))
        .await
        .with_context(|| search.to_owned())
}

/// Compares the rows that the index finds with those that a scan scores, in one snapshot.
async fn check_against_scan(conn: &mut Conn, search: &str) -> Result<()> {
    conn.query_drop("START TRANSACTION WITH CONSISTENT SNAPSHOT").await?;
    let found = by_index(conn, search).await?;
    // Without the primary key, the relevance is computed from the text.
    let texts = "(SELECT id + 0 AS id, a, b FROM docs LIMIT 1000000) AS texts";
    let scanned: Vec<(i64, f64)> = conn
        .query(format!("SELECT id, {search} AS score FROM {texts} WHERE {search} ORDER BY score DESC, id"))
        .await?;
    conn.query_drop("COMMIT").await?;
    ensure!(found == scanned, "{search}: {found:?} by the index, {scanned:?} by a scan");
    Ok(())
}

/// With `MYSQL_PEER`, every search returns InnoDB's rows, order and relevance.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn generated_searches_agree_with_a_scan_and_with_innodb() -> Result<()> {
    let mut db = Playground::start()?;
    let mut servers = vec![db.connect("").await?];
    if let Ok(peer) = std::env::var("MYSQL_PEER") {
        servers.push(Conn::from_url(format!("mysql://root@{peer}/?prefer_socket=false")).await?);
    }
    for seed in 0..std::env::var("FULLTEXT_SEEDS").map_or(Ok(2), |text| text.parse())? {
        let (words, parser) = if seed % 2 == 0 { (WORDS, "") } else { (NGRAM_WORDS, "WITH PARSER ngram") };
        let mut corpus = Corpus::new(seed, words);
        let insert = corpus.insert(400);
        for conn in &mut servers {
            for statement in [
                "DROP DATABASE IF EXISTS full_text",
                "CREATE DATABASE full_text",
                "USE full_text",
                "CREATE TABLE docs (id INT PRIMARY KEY, a TEXT, b TEXT)",
                insert.as_str(),
                format!("ALTER TABLE docs ADD FULLTEXT (a, b) {parser}").as_str(),
                "ANALYZE TABLE docs",
            ] {
                conn.query_drop(statement).await?;
            }
        }
        for _ in 0..100 {
            let search = corpus.search();
            check_against_scan(&mut servers[0], &search).await.with_context(|| format!("seed {seed}"))?;
            if let [own, peer] = &mut servers[..] {
                let found = by_index(own, &search).await?;
                let expected = by_index(peer, &search).await?;
                ensure!(found == expected, "seed {seed}, {search}: {found:?} instead of {expected:?}");
            }
        }
    }
    for conn in &mut servers {
        conn.query_drop("DROP DATABASE full_text").await?;
    }
    db.stop()
}

/// Changes random rows until stopped. Returns the number of successful statements.
async fn write_randomly(mut conn: Conn, seed: u64, stop: Arc<AtomicBool>) -> Result<u64> {
    const DEADLOCK: u16 = 1213;
    let mut corpus = Corpus::new(seed, WORDS);
    let mut done = 0;
    while !stop.load(Ordering::Relaxed) || done == 0 {
        let id = corpus.rng.random_range(1..500);
        let text = corpus.text();
        let statement = match corpus.rng.random_range(0..4) {
            0 => format!("REPLACE INTO docs (id, a, b) VALUES ({id}, '{text}', NULL)"),
            1 => format!("UPDATE docs SET b = '{text}' WHERE id = {id}"),
            2 => {
                format!("UPDATE docs SET a = '{text}' WHERE MATCH (a) AGAINST ('{}') LIMIT 2", corpus.word())
            }
            _ => format!("DELETE FROM docs WHERE id = {id}"),
        };
        match conn.query_drop(&statement).await {
            Ok(()) => done += 1,
            Err(mysql_async::Error::Server(error)) if error.code == DEADLOCK => {}
            Err(error) => return Err(error).context(statement),
        }
    }
    Ok(done)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn index_agrees_with_a_scan_under_writes_and_schema_changes() -> Result<()> {
    let mut db = Playground::start()?;
    let second = SqlServer::start(&db)?;
    db.connect("").await?.query_drop("CREATE DATABASE s").await?;
    let mut conn = db.connect("s").await?;
    let mut corpus = Corpus::new(0, WORDS);
    conn.query_drop("CREATE TABLE docs (id INT PRIMARY KEY, a TEXT, b TEXT, FULLTEXT (a))").await?;
    conn.query_drop(corpus.insert(500)).await?;
    let stop = Arc::new(AtomicBool::new(false));
    let mut writers = Vec::new();
    for (seed, port) in (1..).zip([db.ports.sql, second.port]) {
        writers.push(tokio::spawn(write_randomly(connect(port, "s").await?, seed, Arc::clone(&stop))));
    }
    for change in [
        "ADD FULLTEXT both_columns (a, b)",
        "MODIFY id BIGINT, ADD COLUMN tenant CHAR(3) NOT NULL DEFAULT 'one' FIRST",
        "DROP PRIMARY KEY, ADD PRIMARY KEY (tenant, id)",
        "DROP INDEX both_columns, ADD FULLTEXT ngrams (b, a) WITH PARSER ngram",
    ] {
        conn.query_drop(format!("ALTER TABLE docs {change}")).await.context(change)?;
        for _ in 0..15 {
            check_against_scan(&mut conn, &corpus.search()).await.context(change)?;
        }
        conn.query_drop("ADMIN CHECK TABLE docs").await.context(change)?;
    }
    stop.store(true, Ordering::Relaxed);
    for writer in writers {
        writer.await??;
    }
    conn.query_drop("ADMIN CHECK TABLE docs").await?;
    drop(second);
    db.stop()
}

/// A plain read searches the transaction's snapshot and its own writes. A locking read finds the newest rows.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn searches_follow_the_transaction() -> Result<()> {
    const SEARCH: &str = "SELECT id FROM s.docs WHERE MATCH (a) AGAINST ('apple')";
    let mut db = Playground::start()?;
    let mut own = db.connect("").await?;
    let mut other = db.connect("").await?;
    own.query_drop("CREATE DATABASE s").await?;
    own.query_drop("CREATE TABLE s.docs (id INT PRIMARY KEY, a TEXT, FULLTEXT (a))").await?;
    own.query_drop("INSERT INTO s.docs VALUES (1, 'apple'), (2, 'apple'), (3, 'pear')").await?;
    own.query_drop("START TRANSACTION WITH CONSISTENT SNAPSHOT").await?;
    own.query_drop("INSERT INTO s.docs VALUES (4, 'apple')").await?;
    own.query_drop("UPDATE s.docs SET a = 'pear' WHERE id = 1").await?;
    // A writer of the same word does not wait.
    other.query_drop("INSERT INTO s.docs VALUES (5, 'apple')").await?;
    other.query_drop("DELETE FROM s.docs WHERE id = 2").await?;
    let plain: Vec<i64> = own.query(SEARCH).await?;
    let locking: Vec<i64> = own.query(format!("{SEARCH} FOR UPDATE")).await?;
    ensure!(plain == [2, 4] && locking == [4, 5], "{plain:?} and {locking:?}");
    // A lock on another table reference does not affect the search.
    let beside_lock: Vec<i64> =
        own.query(format!("{SEARCH} AND (SELECT id FROM s.docs WHERE id = 3 FOR UPDATE)")).await?;
    ensure!(beside_lock == plain, "{beside_lock:?}");
    own.query_drop("COMMIT").await?;
    db.stop()
}

/// One plan serves all search strings, except that a plan for two equal strings does not serve different
/// ones.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cached_plans_serve_other_search_strings() -> Result<()> {
    const QUERY: &str =
        "SELECT id FROM s.docs WHERE MATCH (a) AGAINST (?) ORDER BY MATCH (a) AGAINST (?) DESC LIMIT 1";
    let mut db = Playground::start()?;
    let mut conn = db.connect("").await?;
    conn.query_drop("CREATE DATABASE s").await?;
    conn.query_drop("CREATE TABLE s.docs (id INT PRIMARY KEY, a TEXT, FULLTEXT (a))").await?;
    conn.query_drop(
        "INSERT INTO s.docs VALUES (1, 'apple pie'), (2, 'apple apple'), (3, 'pear'), (4, 'fig')",
    )
    .await?;
    super::plan_cache::wait_for_row_count(&mut conn, "s.docs").await?;
    for is_prepared in [false, true] {
        for (filter, order, expected, must_hit) in [
            ("apple", "apple", 2, false),
            ("pear", "pear", 3, false),
            ("fig", "fig", 4, true),
            ("apple", "pie", 1, false),
            ("apple", "apple", 2, true),
        ] {
            let text = QUERY.replacen('?', &format!("'{filter}'"), 1).replace('?', &format!("'{order}'"));
            let id: Option<i64> = if is_prepared {
                conn.exec_first(QUERY, (filter, order)).await?
            } else {
                conn.query_first(&text).await?
            };
            let is_hit = conn.query_first("SELECT @@last_plan_from_cache").await? == Some(true);
            ensure!(id == Some(expected) && (is_hit || !must_hit), "{text}: {id:?}, cached: {is_hit}");
        }
    }
    db.stop()
}
