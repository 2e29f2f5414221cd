//! The PROXY protocol and the session trackers, on which proxies rely.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;

use anyhow::{Result, ensure};
use rutile_tests::deployment::Deployment;
use rutile_tests::tools;
use rutile_tests::wait::wait_until;

/// CLIENT_PROTOCOL_41, SECURE_CONNECTION, PLUGIN_AUTH, MULTI_RESULTS, SESSION_TRACK, DEPRECATE_EOF.
const CAPABILITIES: u32 = 0x200 | 0x8000 | 0x8_0000 | 0x2_0000 | 0x80_0000 | 0x100_0000;
const V1: &[u8] = b"PROXY TCP4 192.0.2.7 192.0.2.1 5555 4000\r\n";
const V2: &[u8] = b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c\xc0\0\x02\x07\xc0\0\x02\x01\x15\xb3\x0f\xa0";

struct Client(TcpStream);

impl Client {
    /// Sends `header`, and logs in without a password. Returns the error number, or 0.
    fn log_in(db: &Deployment, header: &[u8], user: &str) -> Result<(Client, u16)> {
        let mut client = Client(TcpStream::connect(("127.0.0.1", db.ports.sql))?);
        client.read()?;
        let options = [&CAPABILITIES.to_le_bytes()[..], &[0, 0, 0, 1, 255], &[0; 23]].concat();
        let response = [&options, user.as_bytes(), b"\0\0caching_sha2_password\0"].concat();
        client.0.write_all(&[header, &packet(1, &response)].concat())?;
        let reply = client.read()?;
        Ok((client, if reply[0] == 0 { 0 } else { u16::from_le_bytes([reply[1], reply[2]]) }))
    }

    fn read(&mut self) -> Result<Vec<u8>> {
        let mut header = [0; 4];
        self.0.read_exact(&mut header)?;
        let mut payload = vec![0; usize::from(u16::from_le_bytes([header[0], header[1]]))];
        self.0.read_exact(&mut payload)?;
        Ok(payload)
    }

    /// Returns the packets of the response to a statement.
    fn run(&mut self, sql: &str) -> Result<Vec<Vec<u8>>> {
        self.0.write_all(&packet(0, &[b"\x03", sql.as_bytes()].concat()))?;
        let mut packets = vec![self.read()?];
        while packets[0][0] != 0 && packets[packets.len() - 1][0] < 0xfe {
            packets.push(self.read()?);
        }
        Ok(packets)
    }

    /// Returns the sorted state changes of a statement as text. All lengths must be below 251.
    fn changes(&mut self, sql: &str) -> Result<String> {
        let last = self.run(sql)?.pop().unwrap_or_default();
        if last[0] == 0xff {
            return Ok("error".to_owned());
        }
        let mut rest = &last[7..];
        let mut changes = Vec::new();
        let _info = take_string(&mut rest);
        let mut entries = take_string(&mut rest);
        while let [kind, tail @ ..] = entries {
            entries = tail;
            let mut data = take_string(&mut entries);
            let mut text = || String::from_utf8_lossy(take_string(&mut data)).into_owned();
            changes.push(match kind {
                0 => format!("{}={}", text(), text()),
                2 => "changed".to_owned(),
                _ => format!("[{}]", text()),
            });
        }
        changes.sort();
        Ok(changes.join(" "))
    }
}

fn packet(sequence: u8, payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_le_bytes()[..3], &[sequence], payload].concat()
}

fn take_string<'a>(bytes: &mut &'a [u8]) -> &'a [u8] {
    let Some((length, rest)) = bytes.split_first() else { return &[] };
    let (string, rest) = rest.split_at(usize::from(*length));
    *bytes = rest;
    string
}

#[test]
fn only_trusted_proxies_pass_on_the_client_address() -> Result<()> {
    let db = Deployment::start_configured("[sql]\nproxy_protocol_networks = ['127.0.0.0/8']")?;
    let (mut root, code) = Client::log_in(&db, b"", "root")?;
    ensure!(code == 0, "the header is optional");
    root.run("CREATE USER app@'192.0.2.%'")?;
    ensure!(Client::log_in(&db, b"", "app")?.1 == 1045);
    for header in [V1, V2] {
        ensure!(Client::log_in(&db, header, "root")?.1 == 1045, "a remote root needs a password");
        let (mut app, code) = Client::log_in(&db, header, "app")?;
        ensure!(code == 0, "error {code}");
        let query =
            "SELECT CONCAT(USER(), ' ', host) FROM information_schema.processlist WHERE id = CONNECTION_ID()";
        ensure!(app.run(query)?[2][1..] == *b"app@192.0.2.7 192.0.2.7:5555");
    }
    drop(db);

    let db = Deployment::start_configured("[sql]\nproxy_protocol_networks = ['10.42.0.0/24']")?;
    Client::log_in(&db, b"", "root")?.0.run("CREATE USER app")?;
    ensure!(Client::log_in(&db, b"", "app")?.1 == 0);
    for header in [V1, V2] {
        ensure!(!matches!(Client::log_in(&db, header, "app"), Ok((_, 0))), "an untrusted header is accepted");
    }
    Ok(())
}

#[test]
fn skip_grant_tables_admits_only_loopback_clients_and_runs_no_events() -> Result<()> {
    let settings = "[sql]\nskip-grant-tables = true\nproxy-protocol-networks = ['127.0.0.0/8']";
    let db = Deployment::start_configured(settings)?;
    for header in [V1, V2] {
        ensure!(Client::log_in(&db, header, "root")?.1 == 1045);
    }
    let (mut client, code) = Client::log_in(&db, b"", "nobody")?;
    ensure!(code == 0, "error {code}");
    for sql in [
        "CREATE TABLE test.t (a INT)",
        "CREATE EVENT test.e ON SCHEDULE EVERY 1 SECOND DO INSERT INTO test.t VALUES (1)",
        "DO SLEEP(2)",
    ] {
        ensure!(client.run(sql)?[0][0] == 0, "{sql}");
    }
    ensure!(client.run("SELECT COUNT(*) FROM test.t")?[2][1..] == *b"0", "the event has run");
    // A client may send a password, such as the lost one that is still in its option file.
    for plugin in ["caching_sha2_password", "mysql_native_password", "sha256_password"] {
        for password in ["", "lost"] {
            tools::run(
                Command::new("mysql")
                    .args(["--no-defaults", "-h127.0.0.1", "-uroot", "-e", "DO 1"])
                    .arg(format!("--port={}", db.ports.sql))
                    .arg(format!("--default-auth={plugin}"))
                    .arg(format!("--password={password}")),
            )?;
        }
    }
    let url = format!("http://127.0.0.1:{}/vitals", db.ports.pd);
    wait_until("the mode is reported", || {
        Ok(tools::run(Command::new("curl").args(["-fsS", "--noproxy", "*"]).arg(&url))?
            .contains("skip-grant-tables"))
    })
}

/// The expected changes are MySQL's, without its `statement_id` and GTIDs.
#[test]
fn trackers_report_what_a_router_must_restore() -> Result<()> {
    let db = Deployment::start()?;
    let (mut client, _) = Client::log_in(&db, b"", "root")?;
    for (sql, expected) in [
        ("USE test", "[test]"),
        ("CREATE TABLE t (id INT PRIMARY KEY)", ""),
        ("CREATE FUNCTION f() RETURNS INT NO SQL BEGIN SET time_zone = '+03:00'; RETURN 1; END", ""),
        ("CREATE PROCEDURE p() BEGIN SET @a = 1; SIGNAL SQLSTATE '45000'; END", ""),
        (
            "SET session_track_system_variables = '*', session_track_gtids = 'OWN_GTID',
                session_track_state_change = 'ON', session_track_transaction_info = 'CHARACTERISTICS'",
            "[] changed session_track_gtids=OWN_GTID session_track_state_change=ON \
             session_track_system_variables=* session_track_transaction_info=CHARACTERISTICS",
        ),
        ("SET time_zone = '+05:00', time_zone = '+06:00'", "changed time_zone=+06:00"),
        ("SET collation_connection = utf8mb4_bin", "changed collation_connection=utf8mb4_bin"),
        ("SET SESSION TRANSACTION READ WRITE", "changed transaction_read_only=OFF"),
        ("SELECT f()", "changed time_zone=+03:00"),
        ("CALL p()", "error"),
        ("DO 1", "changed"),
        ("PREPARE s FROM 'DO 1'", "changed"),
        ("CREATE TEMPORARY TABLE temp (a INT)", "changed"),
        ("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE", "[SET TRANSACTION ISOLATION LEVEL SERIALIZABLE;]"),
        (
            "SET TRANSACTION READ ONLY",
            "[SET TRANSACTION ISOLATION LEVEL SERIALIZABLE; SET TRANSACTION READ ONLY;]",
        ),
        ("BEGIN", "[SET TRANSACTION ISOLATION LEVEL SERIALIZABLE; START TRANSACTION READ ONLY;] [T_______]"),
        ("SELECT * FROM t", "[T_R___S_]"),
        ("SET session_track_gtids = OFF", "error"),
        ("COMMIT", "[] [________]"),
        ("XA START 'a', 'b', 3", "[T_______] [XA START 'a','b',3;]"),
        ("XA END 'a', 'b', 3", ""),
        ("XA ROLLBACK 'a', 'b', 3", "[] [________]"),
        ("LOCK TABLES t READ", "[_______L]"),
        ("UNLOCK TABLES", "[________]"),
    ] {
        let changes = client.changes(sql)?;
        ensure!(changes == expected, "{sql} reports \"{changes}\" instead of \"{expected}\"");
    }
    Ok(())
}
