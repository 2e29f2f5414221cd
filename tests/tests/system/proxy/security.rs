//! Only authorized peers can act as a proxy, and resuming a session grants no more than logging in again.

use std::net::SocketAddr;

use anyhow::{Context, Result, ensure};
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, OptsBuilder};
use rutile_tests::cluster::{Cluster, ClusterSpec, sql as root};
use rutile_tests::network::CLIENT_HOST;
use rutile_tests::process::{Playground, ServerProcess, localhost};
use rutile_tests::proxy::Proxy;
use rutile_tests::wait::wait_until;

use super::relay::Relay;
use super::{Outcome, row, run};
use crate::operations::machines::{TlsCluster, expect_contains, expect_failure, source, sql};

async fn log_in(port: u16, user: &str, password: &str) -> mysql_async::Result<Conn> {
    let options =
        OptsBuilder::default().ip_or_hostname("127.0.0.1").tcp_port(port).prefer_socket(Some(false));
    Conn::new(options.user(Some(user)).pass(Some(password))).await
}

/// Returns the error with which a proxy exits.
fn refusal(node: SocketAddr, flags: &[&str]) -> Result<String> {
    Proxy::start(&[node], flags).err().map(|error| format!("{error:#}")).context("the proxy is ready")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn session_is_resumed_only_if_its_client_could_log_in() -> Result<()> {
    let mut db = Playground::start()?;
    let mut admin = db.connect("").await?;
    let (relay, proxy) = Relay::with_proxy(&[localhost(db.ports.sql)]).await?;
    admin.query_drop("CREATE ROLE r; GRANT SELECT ON mysql.* TO r").await?;
    // The statements of the session and of the administrator, and whether the session then continues.
    let cases = [
        ("DO 0", "DO 0", true),
        ("DO 0", "DROP USER app", false),
        ("DO 0", "ALTER USER app ACCOUNT LOCK", false),
        ("DO 0", "ALTER USER app IDENTIFIED BY 'other'", false),
        ("DO 0", "ALTER USER app IDENTIFIED BY 'other' RETAIN CURRENT PASSWORD", true),
        ("DO 0", "ALTER USER app PASSWORD EXPIRE", false),
        ("DO 0", "ALTER USER app REQUIRE SSL", false),
        ("DO 0", "CREATE USER app@localhost", false),
        ("DO 0", "ALTER USER app WITH MAX_CONNECTIONS_PER_HOUR 1", true),
        ("SET PASSWORD = 'own'", "DO 0", true),
        ("SET sql_log_bin = 0", "DO 0", true),
        ("SET sql_log_bin = 0", "REVOKE SESSION_VARIABLES_ADMIN ON *.* FROM app", false),
    ];
    let create = "DROP USER IF EXISTS app, app@localhost; CREATE USER app IDENTIFIED BY 'secret';
                  GRANT SESSION_VARIABLES_ADMIN ON *.* TO app; GRANT r TO app";
    for (own, change, continues) in cases {
        admin.query_drop(create).await?;
        let mut conn = log_in(proxy.port(), "app", "secret").await?;
        conn.query_drop(own).await?;
        admin.query_drop(change).await?;
        let expected = if continues { Outcome::Success } else { Outcome::Closed };
        for _ in 0..2 {
            relay.cut();
            ensure!(run(&mut conn, "DO 0").await == expected, "{own}; {change}");
        }
    }

    admin.query_drop(create).await?;
    ensure!(Outcome::of(&log_in(proxy.port(), "app", "wrong").await) == Outcome::Error(1045));
    let mut conn = log_in(proxy.port(), "app", "secret").await?;
    conn.query_drop("SET ROLE r; SELECT 1 FROM mysql.user").await?;
    admin.query_drop("REVOKE r FROM app").await?;
    relay.cut();
    ensure!(run(&mut conn, "SELECT 1 FROM mysql.user").await != Outcome::Success);
    proxy.check()?;
    db.stop()
}

#[test]
fn certificate_of_a_proxy_permits_only_relaying() -> Result<()> {
    let cluster = TlsCluster::start(1)?;
    let shell = &cluster.shell;
    let node = cluster.sql[0].address;
    shell.run("rutile cert proxy proxy; rutile cert ca other; rutile cert client foreign --ca other")?;
    expect_contains(&refusal(node, &[])?, "pass --certs")?;
    for role in ["client", "admin", "node"] {
        expect_contains(&refusal(node, &["--certs", &shell.path(role)])?, "rutile cert proxy")?;
    }
    // The headers of each answer are printed. A refused request must have no body, because the server resets a
    // stream that it answers before its end, and curl can report that instead of the answer.
    shell.run(r"printf '\0\0\0\0\0' >empty-message")?;
    let call = |role: &str, body: &str, port: u16, method: &str| {
        let identity = format!("--cacert {role}/ca.crt --cert {role}/tls.crt --key {role}/tls.key");
        let request = format!("--http2 -X POST -H content-type:application/grpc {body} -D - -o /dev/null");
        shell.run(&format!("curl -sS {identity} {request} https://127.0.0.1:{port}/{method}"))
    };
    for (port, method) in
        [(cluster.pd[0].port, "pdpb.PD/GetMembers"), (cluster.kv[0].port, "tikvpb.Tikv/RawGet")]
    {
        expect_contains(&call("client", "--data-binary @empty-message", port, method)?, "grpc-status: 0")?;
        ensure!(!call("client", "", port, method)?.contains("grpc-status: 16"));
        expect_contains(&call("proxy", "", port, method)?, "grpc-status: 16")?;
    }

    let proxy = Proxy::start(&[node], &["--certs", &shell.path("proxy"), "--move-after-every-command"])?;
    sql(proxy.port(), "CREATE USER x REQUIRE X509; CREATE USER s REQUIRE SSL; CREATE USER n")?;
    let script = source("tests/clients/python/certificate_logins.py");
    for (cert_dir, expected) in [("client", "['x', 's', 'n']"), ("foreign", "['s', 'n']")] {
        let admitted =
            shell.run(&format!("python '{}' {} {cert_dir} x s n", script.display(), proxy.port()))?;
        ensure!(admitted == format!("{expected} {expected}"), "with '{cert_dir}': {admitted}");
    }
    // The link is encrypted, but this client's connection is not.
    let client = format!("mysql --no-defaults -h127.0.0.1 -P{} -e 'DO 1'", proxy.port());
    shell.run(&format!("{client} --skip-ssl -un"))?;
    expect_failure(shell.run(&format!("{client} --skip-ssl -us")), "1045")?;
    shell.run(&format!("{client} --ssl-ca authority/ca.crt --ssl-verify-server-cert -us"))?;
    proxy.check()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(lacks = "namespaces", ignore = "needs network namespaces")]
async fn client_of_a_remote_proxy_is_never_localhost() -> Result<()> {
    let spec = ClusterSpec { pds: 1, stores: 1, sqls: 1, network: true, ..ClusterSpec::default() };
    let cluster = Cluster::launch(spec).await;
    let machine = cluster.network.as_ref().context("no network")?.address(CLIENT_HOST);
    cluster.query("CREATE USER app@localhost").await;
    let node = cluster.sql_addresses()[0];
    expect_contains(&refusal(node, &[])?, "--insecure")?;
    let proxy = Proxy::start(&[node], &["--insecure"])?;
    ensure!(Outcome::of(&log_in(proxy.port(), "app", "").await) == Outcome::Error(1045));
    let mut conn = log_in(proxy.port(), "root", root::PASSWORD).await?;
    ensure!(row(&mut conn, "SELECT USER()").await? == format!("root@{machine}"));
    proxy.check()
}

#[test]
#[cfg_attr(any(not(test_build), lacks = "imitation"), ignore = "needs the executable of the test build")]
fn proxy_is_refused_until_the_upgrade_is_finalized() -> Result<()> {
    let mut cluster = Cluster::of_nodes(1, "")?;
    let address = cluster.sql_addresses()[0];
    let start = |node: &mut ServerProcess| {
        node.restart()?;
        wait_until("the node serves", || sql(address.port(), "DO 1").map(|_| true))
    };
    let node = &mut cluster.nodes[0];
    // Without `--join`, the node creates a cluster of its own.
    node.args.truncate(node.args.len() - 2);
    node.environment.push(("RUTILE_TEST_RELEASE".to_owned(), "0.5.0".to_owned()));
    start(node)?;
    node.stop()?;
    node.environment.clear();
    start(node)?;
    expect_contains(&refusal(address, &[])?, "rutile ctl upgrade finalize")?;
    wait_until("the upgrade is finalized", || sql(address.port(), "ADMIN FINALIZE UPGRADE").map(|_| true))?;
    sql(Proxy::start(&[address], &[])?.port(), "DO 1").map(drop)
}
