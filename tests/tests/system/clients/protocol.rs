//! MySQL wire protocol tests that send raw packets to a running server.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use mysql_async::prelude::Queryable;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rutile_tests::deployment::Deployment;
use rutile_tests::wait::wait_until;

/// CLIENT_PROTOCOL_41, SECURE_CONNECTION, PLUGIN_AUTH, TRANSACTIONS, MULTI_RESULTS, LOCAL_FILES.
const CAPABILITIES: u32 = 0x0000_0200 | 0x0000_8000 | 0x0008_0000 | 0x0000_2000 | 0x0002_0000 | 0x80;

struct RawConn {
    stream: TcpStream,
}

impl RawConn {
    fn connect(db: &Deployment) -> Result<RawConn> {
        let stream = TcpStream::connect(("127.0.0.1", db.ports.sql))?;
        stream.set_read_timeout(Some(Duration::from_secs(20)))?;
        Ok(RawConn { stream })
    }

    fn read(&mut self) -> Result<Vec<u8>> {
        let mut header = [0; 4];
        self.stream.read_exact(&mut header).context("packet header")?;
        let length = u32::from_le_bytes([header[0], header[1], header[2], 0]) as usize;
        let mut payload = vec![0; length];
        self.stream.read_exact(&mut payload).context("packet payload")?;
        Ok(payload)
    }

    fn write(&mut self, sequence: u8, payload: &[u8]) -> Result<()> {
        let length = (payload.len() as u32).to_le_bytes();
        let mut packet = vec![length[0], length[1], length[2], sequence];
        packet.extend_from_slice(payload);
        Ok(self.stream.write_all(&packet)?)
    }

    fn log_in(db: &Deployment) -> Result<RawConn> {
        let mut raw = RawConn::connect(db)?;
        let greeting = raw.read()?;
        ensure!(greeting[0] == 10, "protocol version {}", greeting[0]);
        let mut response = CAPABILITIES.to_le_bytes().to_vec();
        response.extend_from_slice(&[0, 0, 0, 1, 255]);
        response.extend_from_slice(&[0; 23]);
        response.extend_from_slice(b"root\0\0caching_sha2_password\0");
        raw.write(1, &response)?;
        let ok = raw.read()?;
        ensure!(ok[0] == 0, "login returned {ok:?}");
        Ok(raw)
    }

    fn command(&mut self, payload: &[u8]) -> Result<Vec<u8>> {
        self.write(0, payload)?;
        self.read()
    }

    /// Sends a command and returns the error number of its ERR response.
    fn error_code(&mut self, payload: &[u8]) -> Result<u16> {
        let response = self.command(payload)?;
        ensure!(response[0] == 0xff, "no error but {response:?}");
        Ok(u16::from_le_bytes([response[1], response[2]]))
    }

    /// Runs a statement that must return OK.
    fn run(&mut self, sql: &str) -> Result<()> {
        let response = self.command(&[b"\x03", sql.as_bytes()].concat())?;
        ensure!(response[0] == 0, "{sql} returned {}", String::from_utf8_lossy(&response));
        Ok(())
    }

    /// Returns the only value of a text result. It must be shorter than 251 bytes.
    fn value(&mut self, sql: &str) -> Result<String> {
        let rows = self.rows(sql)?;
        Ok(String::from_utf8_lossy(&rows.first().context("no row")?[1..]).into_owned())
    }

    /// Starts LOAD DATA LOCAL into the table `d.t` and sends `lines` as the file's first packet.
    fn start_load(&mut self, lines: &str) -> Result<()> {
        let request = self.command(b"\x03LOAD DATA LOCAL INFILE 'f' REPLACE INTO TABLE d.t")?;
        ensure!(request == b"\xfbf", "no file request but {request:?}");
        self.write(2, lines.as_bytes())
    }

    /// Returns the rows of a one-column text result.
    fn rows(&mut self, sql: &str) -> Result<Vec<Vec<u8>>> {
        let mut query = vec![3];
        query.extend_from_slice(sql.as_bytes());
        let count = self.command(&query)?;
        ensure!(count == [1], "{sql} returned {count:?}");
        self.read_result()
    }

    /// Reads the rest of a one-column result, after the column count.
    fn read_result(&mut self) -> Result<Vec<Vec<u8>>> {
        self.read()?;
        ensure!(self.read()?[0] == 0xfe, "no EOF after the columns");
        let mut rows = Vec::new();
        loop {
            let row = self.read()?;
            if row[0] == 0xfe && row.len() < 9 {
                return Ok(rows);
            }
            rows.push(row);
        }
    }
}

#[test]
fn commands_succeed_or_fail_with_mysql_error_codes() -> Result<()> {
    let db = Deployment::start()?;
    let mut raw = RawConn::log_in(&db)?;
    ensure!(raw.command(&[14])?[0] == 0, "COM_PING");
    ensure!(raw.command(&[31])?[0] == 0, "COM_RESET_CONNECTION");
    ensure!(raw.command(&[9])?.starts_with(b"Uptime"), "COM_STATISTICS");
    ensure!(raw.command(&[27, 1, 0])?[0] == 0xfe, "COM_SET_OPTION: several statements off");
    ensure!(raw.error_code(&[21, 0, 0, 0, 0])? == 1835, "truncated COM_REGISTER_REPLICA");
    let dump = [18, 4, 0, 0, 0, 0, 0, 7, 0, 0, 0];
    ensure!(RawConn::log_in(&db)?.error_code(&dump)? == 1236, "COM_BINLOG_DUMP without a log");
    // COM_SLEEP and an unknown command byte.
    for command in [0, 200] {
        ensure!(raw.error_code(&[command, 0, 0, 0, 0])? == 1047, "command {command}");
    }
    ensure!(raw.error_code(b"\x02no_such_db")? == 1049, "COM_INIT_DB");
    ensure!(raw.error_code(b"\x17\x63\0\0\0\0\x01\0\0\0")? == 1243, "unknown prepared statement");
    ensure!(raw.error_code(b"\x03SELEC 1")? == 1064, "syntax");
    ensure!(raw.error_code(b"\x03")? == 1065, "empty query");
    ensure!(raw.error_code(b"\x03SELECT 1; SELECT 2")? == 1064, "several statements, switched off");
    ensure!(raw.rows("SELECT 7")? == [vec![1, b'7']], "the connection still works");
    Ok(())
}

#[test]
fn bound_parameter_types_persist_across_executions() -> Result<()> {
    let db = Deployment::start()?;
    let mut raw = RawConn::log_in(&db)?;
    let prepared = raw.command(b"\x16SELECT ? + 1")?;
    ensure!(prepared[0] == 0, "prepare returned {prepared:?}");
    let id = &prepared[1..5];
    (0..4).try_for_each(|_| raw.read().map(|_| ()))?;
    for bound in [true, false, false] {
        let mut execute = vec![0x17];
        execute.extend_from_slice(id);
        execute.extend_from_slice(&[0, 1, 0, 0, 0, 0, u8::from(bound)]);
        if bound {
            execute.extend_from_slice(&[8, 0]);
        }
        execute.extend_from_slice(&41i64.to_le_bytes());
        let count = raw.command(&execute)?;
        ensure!(count == [1], "execute returned {count:?}");
        let rows = raw.read_result()?;
        ensure!(rows == [[&[0, 0][..], &42i64.to_le_bytes()].concat()], "{rows:?}");
    }
    Ok(())
}

/// The result is a binary date. As a string, it would have ten characters.
#[test]
fn date_parameter_stays_a_date() -> Result<()> {
    const DATE_TYPE: u8 = 10;
    const LEAP_DAY: [u8; 5] = [4, 0xe8, 7, 2, 29];
    let db = Deployment::start()?;
    let mut raw = RawConn::log_in(&db)?;
    let prepared = raw.command(b"\x16SELECT ?")?;
    ensure!(prepared[0] == 0, "prepare returned {prepared:?}");
    (0..4).try_for_each(|_| raw.read().map(|_| ()))?;
    let execute = [&[0x17], &prepared[1..5], &[0, 1, 0, 0, 0, 0, 1, DATE_TYPE, 0], &LEAP_DAY].concat();
    let count = raw.command(&execute)?;
    ensure!(count == [1], "execute returned {count:?}");
    let rows = raw.read_result()?;
    ensure!(rows == [[&[0, 0][..], &LEAP_DAY].concat()], "{rows:?}");
    Ok(())
}

#[test]
fn show_warnings_reports_no_warnings_of_its_own() -> Result<()> {
    let db = Deployment::start()?;
    let mut raw = RawConn::log_in(&db)?;
    let ok = raw.command(b"\x03DO 1 / 0")?;
    ensure!(ok == [0, 0, 0, 2, 0, 1, 0], "{ok:?}");
    for _ in 0..2 {
        ensure!(raw.command(b"\x03SHOW WARNINGS")? == [3], "column count");
        // Three columns, EOF, one row and EOF.
        let packets = (0..6).map(|_| raw.read()).collect::<Result<Vec<_>>>()?;
        ensure!(packets[4].ends_with(b"Division by 0"), "{packets:?}");
        ensure!(packets[5] == [0xfe, 0, 0, 2, 0], "{packets:?}");
    }
    Ok(())
}

#[test]
fn trailing_nul_is_ignored() -> Result<()> {
    let db = Deployment::start()?;
    let mut raw = RawConn::log_in(&db)?;
    ensure!(raw.value("SELECT 7\0")? == "7");
    ensure!(raw.value("SELECT 'a\0'")? == "a\0");
    ensure!(raw.error_code(b"\x03SELECT 7\0 + 1")? == 1064);
    Ok(())
}

#[test]
fn names_and_errors_are_in_the_character_set_of_the_client() -> Result<()> {
    let db = Deployment::start()?;
    let mut raw = RawConn::log_in(&db)?;
    raw.run("CREATE DATABASE é")?;
    raw.run("SET character_set_results = latin1")?;
    let error = raw.command("\x03SELECT `é日`".as_bytes())?;
    ensure!(error.ends_with(b"Unknown column '\xe9\\65E5' in 'field list'"), "{error:?}");
    raw.run("SET NAMES latin1")?;
    ensure!(raw.command(b"\x02\xe9")?[0] == 0, "COM_INIT_DB");
    ensure!(raw.command(b"\x03SELECT '\xe9'")? == [1], "column count");
    let column = raw.read()?;
    ensure!(column.starts_with(b"\x03def\0\0\0\x01\xe9"), "{column:?}");
    Ok(())
}

#[test]
fn parameters_are_described_by_their_context() -> Result<()> {
    const UNSIGNED_FLAG: u8 = 0x20;
    let bigint = (8, false);
    let unsigned = (8, true);
    let date = (10, false);
    let varchar = (253, false);
    let db = Deployment::start()?;
    let mut raw = RawConn::log_in(&db)?;
    raw.run("CREATE DATABASE d")?;
    raw.run("CREATE TABLE d.t (u BIGINT UNSIGNED, i INT, day DATE, s CHAR(5))")?;
    for (sql, expected) in [
        ("INSERT INTO d.t VALUES (?, ?, ?, ?)", vec![unsigned, bigint, date, varchar]),
        ("INSERT INTO d.t (u) SELECT ? ON DUPLICATE KEY UPDATE day = ?", vec![unsigned, date]),
        (
            "UPDATE d.t SET u = ?, i = i + ?, s = CONCAT(s, ?) LIMIT ?",
            vec![unsigned, bigint, varchar, unsigned],
        ),
        ("DELETE FROM d.t WHERE ? < u AND day IN (?, ?)", vec![unsigned, date, date]),
        ("UPDATE d.t SET u = COALESCE(?, u)", vec![unsigned]),
    ] {
        let prepared = raw.command(&[b"\x16", sql.as_bytes()].concat())?;
        ensure!(prepared[0] == 0, "{sql} returned {prepared:?}");
        for (index, expected) in expected.into_iter().enumerate() {
            let definition = raw.read()?;
            let type_and_flags = &definition[definition.len() - 6..];
            let described = (type_and_flags[0], type_and_flags[1] & UNSIGNED_FLAG != 0);
            ensure!(described == expected, "parameter {index} of {sql} is {described:?}");
        }
        ensure!(raw.read()?[0] == 0xfe, "no EOF after the parameters");
    }
    Ok(())
}

#[test]
fn interrupted_local_load_stores_nothing() -> Result<()> {
    let db = Deployment::start()?;
    let mut root = RawConn::log_in(&db)?;
    root.run("CREATE DATABASE d")?;
    root.run("CREATE TABLE d.t (id INT PRIMARY KEY)")?;
    let lines: String = (0..10_000).map(|id| format!("{id}\n")).collect();
    let running = "SELECT COUNT(*) FROM information_schema.processlist WHERE info LIKE 'LOAD%'";
    for kill in [None, Some("CONNECTION"), Some("QUERY")] {
        let mut loader = RawConn::log_in(&db)?;
        let id = loader.value("SELECT CONNECTION_ID()")?;
        loader.start_load(&lines)?;
        match kill {
            None => loader.stream.shutdown(std::net::Shutdown::Both)?,
            Some(kind) => root.run(&format!("KILL {kind} '{id}'"))?,
        }
        wait_until("the load has ended", || Ok(root.value(running)? == "0"))?;
        match kill {
            // The server discards the rest of the file, and the connection remains usable.
            Some("QUERY") => {
                loader.write(3, b"10000\n")?;
                loader.write(4, b"")?;
                ensure!(loader.read()?[1..3] == 1317u16.to_le_bytes(), "no interruption");
                ensure!(loader.value("SELECT 1")? == "1");
            }
            _ => ensure!(loader.read().is_err(), "the connection is open after {kill:?}"),
        }
        ensure!(root.value("SELECT COUNT(*) FROM d.t")? == "0", "rows remain after {kill:?}");
    }
    Ok(())
}

#[test]
fn local_load_restarts_after_a_conflict() -> Result<()> {
    let db = Deployment::start()?;
    let mut root = RawConn::log_in(&db)?;
    root.run("CREATE DATABASE d")?;
    root.run("CREATE TABLE d.t (id INT PRIMARY KEY, v INT)")?;
    root.run("INSERT INTO d.t VALUES (0, 0)")?;
    let lines: String = (0..10_000).map(|id| format!("{id}\t1\n")).collect();
    for in_transaction in [false, true] {
        root.run("BEGIN")?;
        root.run("UPDATE d.t SET v = 9")?;
        let mut loader = RawConn::log_in(&db)?;
        if in_transaction {
            loader.run("BEGIN")?;
        }
        loader.start_load(&lines)?;
        loader.write(3, b"")?;
        // The load cannot finish while the rows are locked.
        loader.stream.set_read_timeout(Some(Duration::from_secs(1)))?;
        ensure!(loader.read().is_err(), "the load did not wait");
        loader.stream.set_read_timeout(Some(Duration::from_secs(60)))?;
        root.run("COMMIT")?;
        let response = loader.read()?;
        ensure!(response[0] == 0, "{}", String::from_utf8_lossy(&response));
        loader.run("COMMIT")?;
        ensure!(root.value("SELECT SUM(v) FROM d.t")? == "10000");
    }
    Ok(())
}

#[test]
fn kill_ends_the_lock_wait_of_an_autocommit_load() -> Result<()> {
    let db = Deployment::start()?;
    let mut root = RawConn::log_in(&db)?;
    root.run("CREATE DATABASE d")?;
    root.run("CREATE TABLE d.t (id INT PRIMARY KEY, v INT)")?;
    root.run("INSERT INTO d.t VALUES (0, 0)")?;
    root.run("BEGIN")?;
    root.run("UPDATE d.t SET v = 9")?;
    let mut loader = RawConn::log_in(&db)?;
    let id = loader.value("SELECT CONNECTION_ID()")?;
    loader.start_load("0\t1\n")?;
    loader.write(3, b"")?;
    loader.stream.set_read_timeout(Some(Duration::from_secs(1)))?;
    ensure!(loader.read().is_err(), "the load did not wait");
    loader.stream.set_read_timeout(Some(Duration::from_secs(20)))?;
    root.run(&format!("KILL QUERY {id}"))?;
    ensure!(loader.read()?[1..3] == 1317u16.to_le_bytes(), "no interruption");
    root.run("ROLLBACK")?;
    ensure!(root.value("SELECT v FROM d.t")? == "0");
    Ok(())
}

#[tokio::test]
async fn compression_is_negotiated() -> Result<()> {
    let db = Deployment::start()?;
    let options = mysql_async::OptsBuilder::default()
        .ip_or_hostname("127.0.0.1")
        .tcp_port(db.ports.sql)
        .user(Some("root"))
        .compression(mysql_async::Compression::default());
    let status = "SHOW SESSION STATUS LIKE 'Compression_algorithm'";
    let mut conn = mysql_async::Conn::new(options.clone()).await?;
    let algorithm: Option<(String, String)> = conn.query_first(status).await?;
    ensure!(algorithm.is_some_and(|(_, name)| name == "zlib"));
    let text: String = (0..100_000).map(|number| number.to_string()).collect();
    let echoed: Option<String> = conn.query_first(format!("SELECT '{text}' AS t")).await?;
    ensure!(echoed == Some(text), "the text changed");
    conn.query_drop("SET GLOBAL protocol_compression_algorithms = 'zstd'").await?;
    let refused = mysql_async::Conn::new(options).await;
    ensure!(matches!(refused, Err(mysql_async::Error::Server(error)) if error.code == 3922));
    Ok(())
}

#[test]
fn misbehaving_client_does_not_affect_others() -> Result<()> {
    let db = Deployment::start()?;
    let mut bystander = RawConn::log_in(&db)?;
    // A packet that exceeds the size limit before login.
    let mut raw = RawConn::connect(&db)?;
    raw.read()?;
    raw.stream.write_all(&[0xff, 0xff, 0xff, 1])?;
    let response = raw.read()?;
    ensure!(response[0] == 0xff && u16::from_le_bytes([response[1], response[2]]) == 1153, "{response:?}");
    // A wrong sequence number, junk instead of a handshake, and a truncated packet.
    let mut raw = RawConn::log_in(&db)?;
    raw.write(9, &[14])?;
    ensure!(u16::from_le_bytes(raw.read()?[1..3].try_into()?) == 1156, "sequence");
    let mut raw = RawConn::connect(&db)?;
    raw.read()?;
    raw.write(1, &[0xff; 64])?;
    ensure!(raw.read()?[0] == 0xff, "junk");
    let mut raw = RawConn::log_in(&db)?;
    raw.stream.write_all(&[100, 0, 0, 0, 3, b'S'])?;
    drop(raw);
    // Two pipelined commands, and a client that disconnects during a query.
    let mut raw = RawConn::log_in(&db)?;
    raw.stream.write_all(b"\x01\0\0\0\x0e\x01\0\0\0\x0e")?;
    ensure!(raw.read()?[0] == 0 && raw.read()?[0] == 0, "pipelined pings");
    raw.write(0, b"\x03SELECT SLEEP(100)")?;
    drop(raw);
    ensure!(bystander.rows("SELECT 1")? == [vec![1, b'1']], "the other connection still works");
    Ok(())
}

#[tokio::test]
async fn authentication_initial_database_and_kill_query() -> Result<()> {
    let db = Deployment::start()?;
    let mut root = db.connect("").await?;
    root.query_drop("CREATE USER app IDENTIFIED BY 'secret'").await?;
    root.query_drop("CREATE USER old IDENTIFIED WITH mysql_native_password BY 'secret'").await?;
    let options = |user: &str, password: &str, database: Option<&str>| {
        mysql_async::OptsBuilder::default()
            .ip_or_hostname("127.0.0.1")
            .tcp_port(db.ports.sql)
            .user(Some(user))
            .pass(Some(password))
            .db_name(database)
    };
    let code = |error: mysql_async::Error| match error {
        mysql_async::Error::Server(error) => error.code,
        other => panic!("no server error: {other}"),
    };
    for user in ["app", "old"] {
        for _ in 0..2 {
            let mut conn = mysql_async::Conn::new(options(user, "secret", None)).await?;
            let current: Option<String> = conn.query_first("SELECT CURRENT_USER()").await?;
            ensure!(current == Some(format!("{user}@%")), "{current:?}");
        }
        let denied = mysql_async::Conn::new(options(user, "wrong", None)).await;
        ensure!(denied.map_err(code).err() == Some(1045), "wrong password of {user}");
    }
    let denied = mysql_async::Conn::new(options("root", "", Some("nowhere"))).await;
    ensure!(denied.map_err(code).err() == Some(1049), "unknown database");
    let mut victim = db.connect("").await?;
    let id = victim.id();
    let sleeping = tokio::spawn(async move { victim.query_drop("SELECT SLEEP(100)").await });
    let running = "SELECT COUNT(*) FROM information_schema.processlist WHERE info LIKE 'SELECT SLEEP%'";
    while root.query_first::<u64, _>(running).await? != Some(1) {
        tokio::task::yield_now().await;
    }
    root.query_drop(format!("KILL QUERY {id}")).await?;
    // An interrupted SLEEP returns 1 instead of failing.
    let _ = sleeping.await?;
    Ok(())
}

/// Mutates a command packet by changing, inserting or truncating bytes after the command byte.
fn mutate_packet(rng: &mut StdRng, packet: &[u8]) -> Vec<u8> {
    let mut packet = packet.to_vec();
    for _ in 0..rng.random_range(1..4) {
        let offset = rng.random_range(1..=packet.len());
        match rng.random_range(0..4) {
            0 => packet.truncate(offset),
            1 => packet.insert(offset, rng.random()),
            2 => {
                packet.splice(offset.., [[0xff; 9], [0xfe; 9], [0; 9]][rng.random_range(0..3)]).for_each(drop)
            }
            _ if offset < packet.len() => {
                packet[offset] = [0, 1, 0x7f, 0x80, 0xfb, 0xfe, 0xff][rng.random_range(0..7)]
            }
            _ => {}
        }
    }
    packet
}

/// Whatever a client sends, it gets a response or is disconnected, and the server never panics.
#[test]
fn server_survives_mutated_packets() -> Result<()> {
    let db = Deployment::start()?;
    let mut bystander = RawConn::log_in(&db)?;
    let execute = [
        b"\x17\x01\0\0\0\0\x01\0\0\0\0\0\0\x01\x08\0\x05\0\xfd\0\x0c\0\x0b\0\xf6\0".as_slice(),
        &41i64.to_le_bytes(),
        &0.5f64.to_le_bytes(),
        b"\x03abc\x0b\xe8\x07\x02\x1d\x0c\x22\x38\x01\0\0\0\x08\0\x01\0\0\0\x01\x02\x03\x041.25",
    ];
    let commands = [
        b"\x03SELECT 1, 'a', NULL".to_vec(),
        b"\x16SELECT ?, ?, ?, ?, ?, ?".to_vec(),
        execute.concat(),
        execute.concat(),
        b"\x18\x01\0\0\0\x02\0some more".to_vec(),
        b"\x1c\x01\0\0\0\x05\0\0\0".to_vec(),
        b"\x1a\x01\0\0\0".to_vec(),
        b"\x02mysql".to_vec(),
        b"\x04user\0%".to_vec(),
        b"\x1b\0\0".to_vec(),
        b"\x11root\0\0mysql\0\xff\0caching_sha2_password\0".to_vec(),
    ];
    for seed in 0..1500 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut raw = RawConn::log_in(&db)?;
        raw.stream.set_read_timeout(Some(Duration::from_millis(2)))?;
        raw.command(b"\x16SELECT ?, ?, ?, ?, ?, ?").ok();
        for _ in 0..4 {
            let command = &commands[rng.random_range(0..commands.len())];
            let packet = mutate_packet(&mut rng, command);
            if raw.write(0, &packet).is_err() {
                break;
            }
            while raw.read().is_ok() {}
        }
    }
    ensure!(bystander.rows("SELECT 1")? == [vec![1, b'1']], "the other connection still works");
    let log = db.log();
    ensure!(!log.contains("panic"), "{log}");
    Ok(())
}
