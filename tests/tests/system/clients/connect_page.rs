//! Runs the programs and URLs of `docs/start/connect.md`, which are read from that page.
//!
//! Each program transfers 10 between two accounts. Whatever fails meanwhile, the transfer must happen exactly
//! once. `tests/clients/connect` declares the libraries.

use std::convert::Infallible;
use std::ffi::OsString;
use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::process::{self, Playground, localhost};
use rutile_tests::proxy::Proxy;
use rutile_tests::tools::{build_go, build_java, clients_dir, python, run};
use rutile_tests::wait::until_async;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Mutex;

/// The text that the programs print before another attempt.
const RETRYING: &str = "Retrying after";
/// The text of the programs' error for an unknown outcome.
const UNKNOWN_OUTCOME: &str = "outcome of the commit is unknown";
/// The label of the URL without TLS.
const PLAIN_URL: &str = "Playground or proxy";

#[tokio::test(flavor = "multi_thread")]
async fn java() -> Result<()> {
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let mut program = Program::extract("Java", "java", "Transfer.java")?;
    let class_path = build_java("connect", &program.source.to_string_lossy(), program.dir())?;
    let import = "-importcert -noprompt -file ca.crt -keystore trust.p12 -storepass changeit";
    ensure!(program.section.contains(import), "the page creates the trust store with another command");
    for trusted in [program.dir().join("authority"), program.dir().join("other/authority")] {
        run(Command::new("keytool").args(import.split(' ')).current_dir(trusted))?;
    }
    program.command = vec!["java".into(), "-cp".into(), class_path.into(), "Transfer".into()];
    let mut bank = program.check().await?;

    // The first node is down: nothing listens on port 1.
    let live = localhost(bank.playground.ports.sql).to_string();
    let url = program.url("Several nodes")?.replace("db1.example.com:4000", "127.0.0.1:1");
    let url = url.replace("db2.example.com:4000", &live).replace("db3.example.com:4000", &live);
    run(&mut program.with_url(&url))?;
    bank.expect_one_transfer("several nodes").await
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "go", ignore = "needs Go")]
async fn go() -> Result<()> {
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let mut program = Program::extract("Go", "go", "main.go")?;
    program.command = vec![build_go(&program.dir().to_string_lossy(), program.dir())?.into()];
    program.check().await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn python_sqlalchemy() -> Result<()> {
    let mut program = Program::extract("Python", "python", "transfer.py")?;
    program.command = vec![python().into(), program.source.clone().into()];
    program.check().await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "node", ignore = "needs Node.js")]
async fn node() -> Result<()> {
    let mut program = Program::extract("Node.js", "js", "transfer.mjs")?;
    run(Command::new("npm").args(["ci", "--prefer-offline", "--ignore-scripts"]).current_dir(program.dir()))?;
    program.command = vec!["node".into(), program.source.clone().into()];
    program.check().await.map(drop)
}

fn page() -> Result<String> {
    Ok(std::fs::read_to_string(clients_dir().join("../../docs/start/connect.md"))?)
}

/// Returns the text after the first `start`, up to the next `end`.
fn between<'a>(text: &'a str, start: &str, end: &str) -> Result<&'a str> {
    let found = text.split_once(start).and_then(|(_, rest)| rest.split_once(end));
    Ok(found.with_context(|| format!("connect.md lacks {start:?}"))?.0)
}

/// A program of the page.
struct Program {
    /// The text of its section.
    section: String,
    /// Holds the source, the declarations of the libraries, the server's certificate in `node`, its authority
    /// in `authority`, and an unrelated authority in `other/authority`.
    dir: tempfile::TempDir,
    source: PathBuf,
    /// The command that runs the program.
    command: Vec<OsString>,
}

impl Program {
    /// Writes the block in `language` below the `heading` to `file` in a new directory.
    fn extract(heading: &str, language: &str, file: &str) -> Result<Program> {
        let section = between(&page()?, &format!("\n## {heading}\n"), "\n## ")?.to_owned();
        let dir = tempfile::tempdir()?;
        for entry in std::fs::read_dir(clients_dir().join("connect"))? {
            let entry = entry?;
            if entry.file_type()?.is_file() {
                std::fs::copy(entry.path(), dir.path().join(entry.file_name()))?;
            }
        }
        let source = dir.path().join(file);
        std::fs::write(&source, between(&section, &format!("```{language}\n"), "```")?)?;

        let other = dir.path().join("other");
        std::fs::create_dir(&other)?;
        let cert = |dir: &Path, args: &[&str]| {
            run(Command::new(process::binary()?).arg("cert").args(args).current_dir(dir))
        };
        cert(dir.path(), &["ca"])?;
        cert(dir.path(), &["node", "node", "localhost"])?;
        cert(&other, &["ca"])?;
        Ok(Program { section, dir, source, command: Vec::new() })
    }

    fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the URL in the table row with this label.
    fn url(&self, label: &str) -> Result<&str> {
        between(&self.section, &format!("| {label} | `"), "`")
    }

    fn with_url(&self, url: &str) -> Command {
        self.trusting("authority", url)
    }

    /// Returns the command for `url`, which trusts the `ca.crt` in the directory `authority`.
    fn trusting(&self, authority: &str, url: &str) -> Command {
        let mut command = Command::new(&self.command[0]);
        command.args(&self.command[1..]).current_dir(self.dir().join(authority)).env("DATABASE_URL", url);
        command.env("SSL_CERT_FILE", "ca.crt").env("NODE_EXTRA_CA_CERTS", "ca.crt");
        command
    }

    /// Returns the command for the URL without TLS, at another port.
    fn at_port(&self, port: u16) -> Result<Command> {
        Ok(self.with_url(&self.url(PLAIN_URL)?.replace(":4000", &format!(":{port}"))))
    }

    /// Runs the program with the URLs that all languages have, and with each kind of failure.
    async fn check(&self) -> Result<Bank> {
        let mut bank = Bank::open(&self.dir().join("node")).await?;
        let port = bank.playground.ports.sql;

        let proxy = Proxy::start(&[localhost(port)], &["--insecure"])?;
        run(&mut self.at_port(proxy.port())?)?;
        bank.expect_one_transfer("the proxy").await?;

        let url = self.url("TLS")?.replace("db.example.com:4000", &format!("localhost:{port}"));
        let refusal = run(&mut self.trusting("other/authority", &url)).err();
        ensure!(refusal.is_some(), "the URL with TLS accepts a certificate of another authority");
        run(&mut self.with_url(&url))?;
        bank.expect_one_transfer("TLS").await?;

        self.check_lock_wait_timeout(&mut bank).await?;

        let printed = self.run_with_fault(&mut bank, Fault::LoseConnection).await??;
        ensure!(printed.contains(RETRYING), "no connection was lost:\n{printed}");
        bank.expect_one_transfer("a connection that is lost before the commit").await?;

        let result = self.run_with_fault(&mut bank, Fault::LoseCommitResult).await?;
        let printed = result.err().context("the program did not report the unknown outcome")?.to_string();
        ensure!(printed.contains(UNKNOWN_OUTCOME) && !printed.contains(RETRYING), "{printed}");
        bank.expect_one_transfer("a commit whose result is lost").await?;

        bank.root.query_drop("SET GLOBAL rutile_txn_mode = 'optimistic'").await?;
        let printed = self.run_with_fault(&mut bank, Fault::ConflictingWrite).await??;
        ensure!(printed.contains(RETRYING) && printed.contains("9007"), "no commit has failed:\n{printed}");
        bank.expect_one_transfer("a commit that fails").await?;
        Ok(bank)
    }

    /// Keeps the second account locked until the program has timed out. That error leaves the transaction
    /// open, so a loop that does not roll back debits the first account twice.
    async fn check_lock_wait_timeout(&self, bank: &mut Bank) -> Result<()> {
        bank.root.query_drop("SET GLOBAL innodb_lock_wait_timeout = 1").await?;
        bank.root.query_drop("BEGIN; SELECT * FROM bank.account WHERE id = 2 FOR UPDATE").await?;
        let mut child = self.at_port(bank.playground.ports.sql)?.stderr(Stdio::piped()).spawn()?;
        let mut stderr = BufReader::new(child.stderr.take().context("no pipe")?);
        let mut printed = String::new();
        while !printed.contains(RETRYING) && stderr.read_line(&mut printed)? > 0 {}
        bank.root.query_drop("ROLLBACK; SET GLOBAL innodb_lock_wait_timeout = DEFAULT").await?;
        stderr.read_to_string(&mut printed)?;
        ensure!(child.wait()?.success() && printed.contains("1205"), "{printed}");
        bank.expect_one_transfer("a lock wait timeout").await
    }

    /// Runs the program through a relay that injects `fault` once. The inner result is the program's.
    async fn run_with_fault(&self, bank: &mut Bank, fault: Fault) -> Result<Result<String>> {
        until_async("the sessions of the previous run have ended", async || {
            Ok(bank.root.query_first("SELECT IS_FREE_LOCK('transfer')").await? == Some(true))
        })
        .await?;
        let listener = TcpListener::bind(localhost(0)).await?;
        let mut command = self.at_port(listener.local_addr()?.port())?;
        let injector = Injector { fault: Some(fault), root: bank.playground.connect("bank").await? };
        let program = tokio::task::spawn_blocking(move || run(&mut command));
        let relaying = relay(listener, bank.playground.ports.sql, injector);
        tokio::select! {
            result = program => Ok(result?),
            result = relaying => result.map(|never| match never {}),
        }
    }
}

/// A playground with the table and the account of the page.
struct Bank {
    root: Conn,
    playground: Playground,
}

impl Bank {
    /// Starts a playground that has the certificate in the directory `certs`.
    async fn open(certs: &Path) -> Result<Bank> {
        let certs = certs.display();
        let settings = format!("[sql.tls]\ncert = '{certs}/tls.crt'\nkey = '{certs}/tls.key'\n");
        let playground = Playground::start_configured(&settings)?;
        let mut root = playground.connect("").await?;
        for statement in between(&page()?, "<<'SQL'\n", "\nSQL\n")?.lines() {
            root.query_drop(statement).await?;
        }
        // The lock shows which connection has begun a transfer, before anything is committed.
        root.query_drop(
            "CREATE TRIGGER bank.mark AFTER UPDATE ON bank.account FOR EACH ROW \
             DO IF(USER() LIKE 'app@%', GET_LOCK('transfer', 0), 0)",
        )
        .await?;
        Ok(Bank { root, playground })
    }

    /// Checks that exactly one transfer has happened, and restores the balances.
    async fn expect_one_transfer(&mut self, case: &str) -> Result<()> {
        let balances: Vec<i64> = self.root.query("SELECT balance FROM bank.account ORDER BY id").await?;
        ensure!(balances == [90, 110], "with {case}, the balances are {balances:?}");
        Ok(self.root.query_drop("UPDATE bank.account SET balance = 100").await?)
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Fault {
    /// The connection closes after the first update.
    LoseConnection,
    /// The connection closes after the commit, before the program receives its result.
    LoseCommitResult,
    /// Another session writes the first account after the first update, so an optimistic commit fails.
    ConflictingWrite,
}

/// Injects a fault. It asks the server how far the transfer has come, so the traffic may be encrypted.
struct Injector {
    /// `None` once the fault has happened.
    fault: Option<Fault>,
    root: Conn,
}

impl Injector {
    /// Runs while a response on this connection is held back. Returns whether to close the connection.
    async fn before_response(&mut self, connection_id: u32) -> Result<bool> {
        let Some(fault) = self.fault else { return Ok(false) };
        let progress = format!(
            "SELECT IS_USED_LOCK('transfer') <=> {connection_id}, balance <> 100 FROM account WHERE id = 1"
        );
        let (has_begun, has_committed): (bool, bool) =
            self.root.query_first(progress).await?.context("no account")?;
        if !has_begun || (fault == Fault::LoseCommitResult && !has_committed) {
            return Ok(false);
        }
        self.fault = None;
        if fault == Fault::ConflictingWrite {
            self.root.query_drop("UPDATE account SET balance = balance + 1 WHERE id = 1").await?;
            self.root.query_drop("UPDATE account SET balance = balance - 1 WHERE id = 1").await?;
            return Ok(false);
        }
        Ok(true)
    }
}

/// Forwards the connections of `listener` to the server, until the injector fails.
async fn relay(listener: TcpListener, server_port: u16, injector: Injector) -> Result<Infallible> {
    let injector = Arc::new(Mutex::new(injector));
    let mut connections = tokio::task::JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => {
                let (client, _) = accepted?;
                let injector = Arc::clone(&injector);
                connections.spawn(async move { forward(client, server_port, &injector).await });
            }
            Some(ended) = connections.join_next() => ended??,
        }
    }
}

/// Forwards one connection until either side or the injector closes it.
async fn forward(mut client: TcpStream, server_port: u16, injector: &Mutex<Injector>) -> Result<()> {
    let mut server = TcpStream::connect(localhost(server_port)).await?;
    // In the greeting, the connection's id follows the server's version, which ends with a zero byte.
    let header = server.read_u32_le().await?;
    let mut greeting = vec![0; header as usize];
    server.read_exact(&mut greeting).await?;
    let version_end = greeting.iter().position(|byte| *byte == 0).context("no version")?;
    let connection_id = u32::from_le_bytes(greeting[version_end + 1..][..4].try_into()?);

    let mut response = [&header.to_le_bytes()[..], &greeting].concat();
    let mut request = Vec::new();
    while client.write_all(&response).await.is_ok() && server.write_all(&request).await.is_ok() {
        response.clear();
        request.clear();
        let read = tokio::select! {
            read = client.read_buf(&mut request) => read,
            read = server.read_buf(&mut response) => read,
        };
        let is_closed = !matches!(read, Ok(1..));
        if is_closed || (!response.is_empty() && injector.lock().await.before_response(connection_id).await?)
        {
            break;
        }
    }
    Ok(())
}
