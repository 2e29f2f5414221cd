//! TLS, certificate roles and the audit log.

use anyhow::{Result, ensure};
use rutile_tests::devices::{self, Devices};
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::ports;
use rutile_tests::process::{Playground, Ports, ServerProcess, localhost, words};
use rutile_tests::wait::wait_until;

use super::machines::{Shell, TlsCluster, expect_contains, expect_failure, source, sql};

/// Returns the headers and body of a response. `cert_dir` is the client certificate's directory, or empty for
/// none.
fn curl(shell: &Shell, cert_dir: &str, port: u16, path: &str) -> Result<String> {
    let certificate = if cert_dir.is_empty() {
        String::new()
    } else {
        format!("--cert {cert_dir}/tls.crt --key {cert_dir}/tls.key")
    };
    let grpc = if path.contains("pb.") { "-H 'content-type: application/grpc' -d ''" } else { "" };
    shell.run(&format!(
        "curl -isS -m 20 --cacert authority/ca.crt {certificate} {grpc} https://127.0.0.1:{port}{path}"
    ))
}

#[test]
fn external_address_requires_certificates() -> Result<()> {
    let shell = Shell::new()?;
    for line in [
        "playground --host 0.0.0.0",
        "pd --client-addr 0.0.0.0:0",
        "kv --addr 0.0.0.0:0",
        "sql --status-addr 0.0.0.0:0",
    ] {
        expect_failure(shell.run(&format!("timeout 20 rutile {line}")), "--insecure")?;
    }
    Ok(())
}

#[test]
fn web_page_gets_nothing_by_dns_rebinding() -> Result<()> {
    const BROWSER: &str = "-H 'Accept-Encoding: gzip, deflate'";
    let playground = Playground::start()?;
    let Ports { pd, kv, status, .. } = playground.ports;
    let shell = Shell::new()?;
    let expect = |options: &str, host: &str, port: u16, path: &str, expected: &str| {
        let request = format!("{options} -H 'Host: {host}:{port}' http://127.0.0.1:{port}{path}");
        let code = shell.run(&format!("curl -sS -m 120 -o /dev/null -w '%{{http_code}}' {request}"))?;
        ensure!(code == expected, "{code} for {request}");
        Ok(())
    };
    for (port, path) in [(pd, "/pd/api/v1/regions"), (kv, "/vitals")] {
        expect(BROWSER, "rebound.example", port, path, "403")?;
        expect(BROWSER, "localhost", port, path, "200")?;
        expect("", "alias.example", port, path, "200")?;
    }
    for port in [pd, status] {
        expect(BROWSER, "alias.example", port, "/metrics", "200")?;
    }
    let login = format!("{BROWSER} -d user=root");
    expect(&login, "rebound.example", status, "/login", "401")?;
    expect(&login, "localhost", status, "/login", "303")
}

#[tokio::test(flavor = "multi_thread")]
async fn certificate_roles_limit_access() -> Result<()> {
    let cluster = TlsCluster::start(1)?;
    let shell = &cluster.shell;
    let pd = cluster.pd[0].port;
    let kv = cluster.kv[0].port;
    let [_, status, console] = cluster.other_ports[0];
    for port in [pd, status, console] {
        expect_contains(&curl(shell, "", port, "/status")?, "\"version\"")?;
        expect_contains(&curl(shell, "", port, "/metrics")?, "rutile_certificate_expiry")?;
    }
    expect_contains(&curl(shell, "node", console, "/cluster")?, "location: /login")?;
    let roles = ["", "client", "admin", "node"];
    for (port, path, min_rank) in [
        (pd, "/pdpb.PD/GetMembers", 1),
        (pd, "/etcdserverpb.KV/DeleteRange", 2),
        (pd, "/pdpb.PD/UpdateGCSafePoint", 2),
        (pd, "/pd/api/v1/stores", 2),
        (pd, "/pdpb.PD/PutStore", 3),
        (status, "/config", 2),
        (kv, "/tikvpb.Tikv/RawGet", 1),
        (kv, "/tikvpb.Tikv/UnsafeDestroyRange", 2),
        (kv, "/tikvpb.Tikv/BatchRaft", 3),
        (kv, "/tikvpb.Tikv/Snapshot", 3),
    ] {
        for (rank, role) in roles.into_iter().enumerate() {
            let response = curl(shell, role, port, path);
            ensure!(
                response.as_ref().is_ok_and(|response| !response.contains("certificate"))
                    == (rank >= min_rank),
                "{role} at {path}: {response:?}"
            );
        }
    }
    expect_failure(
        shell.run(&format!("rutile ctl --certs client --pd {} stores", cluster.pd_endpoints)),
        "rutile cert admin",
    )?;
    expect_failure(shell.run(&format!("rutile ctl --pd {} stores", cluster.pd_endpoints)), "--certs")?;
    expect_failure(shell.run("timeout 20 rutile kv --certs admin"), "rutile cert node")?;

    let config = tikv_client::Config::default().with_security(
        shell.path("client/ca.crt"),
        shell.path("client/tls.crt"),
        shell.path("client/tls.key"),
    );
    let client =
        tikv_client::TransactionClient::new_with_config(vec![cluster.pd_endpoints.clone()], config).await?;
    let mut txn = client.begin_pessimistic().await?;
    txn.put("k".to_owned(), "v").await?;
    txn.commit().await?;
    expect_contains(&cluster.admin("ctl mvcc k")?, "\"v\"")
}

#[test]
fn relay_carries_tls_for_nodes_only() -> Result<()> {
    let _permit = Permit::acquire(Weight::Cluster);
    let shell = Shell::new()?;
    shell.run("rutile cert ca; rutile cert node node 127.0.0.1; rutile cert admin admin")?;
    let library = devices::build_library(shell.dir());
    let certs = shell.path("node");
    let first = Ports::free()?;
    let relay = Ports::free()?;
    let cut_off = Ports::free()?;
    let mut nodes: Vec<ServerProcess> = Vec::new();
    for (name, ports) in [("first", first), ("relay", relay), ("cut-off", cut_off)] {
        let mut args =
            words(&["start", "--host", "127.0.0.1", "--certs", &certs, "--data-dir", &shell.path(name)]);
        args.extend(ports.args());
        if !nodes.is_empty() {
            args.extend(["--join".to_owned(), localhost(first.pd).to_string()]);
        }
        let mut node = ServerProcess::new(shell.dir(), name, localhost(ports.sql), args);
        node.use_devices(&library, &shell.dir().join(name));
        node.spawn()?;
        if let [first, _] = &nodes[..] {
            // PD's leader is slow to send the last node the list of nodes, from which relays are chosen.
            wait_until("the node joins", || Ok(first.log().contains("joins the cluster node=3")))?;
            first.set_devices(&Devices { muted_ports: vec![ports.pd], ..Devices::default() });
        }
        node.wait_ready()?;
        wait_until("the node serves", || sql(ports.sql, "DO 1").map(|_| true))?;
        nodes.push(node);
    }
    nodes[0].set_devices(&Devices::default());
    let response = curl(&shell, "admin", relay.pd, "/relay");
    ensure!(response.as_ref().ok().is_none_or(|response| response.contains("certificate")), "{response:?}");

    // The first node leads PD, so the write needs timestamps from it.
    let muted_ports = vec![first.pd, first.kv, first.status];
    nodes[2].set_devices(&Devices { muted_ports, ..Devices::default() });
    wait_until("a relay is used", || Ok(nodes[2].log().contains("connecting through another node")))?;
    wait_until("the node writes", || sql(cut_off.sql, "CREATE DATABASE IF NOT EXISTS d").map(|_| true))
}

#[test]
fn invalid_certificates_are_rejected_and_renewed_ones_reloaded() -> Result<()> {
    let cluster = TlsCluster::start(1)?;
    let shell = &cluster.shell;
    let kv = cluster.kv[0].port;
    shell.run("rutile cert node expired 127.0.0.1 --days 0; rutile cert ca other; rutile cert node foreign 127.0.0.1 --ca other; sleep 1.1")?;
    expect_contains(&curl(shell, "admin", kv, "/vitals")?, "now_ms")?;
    for cert_dir in ["expired", "foreign"] {
        ensure!(curl(shell, cert_dir, kv, "/vitals").is_err(), "{cert_dir} was accepted");
    }
    expect_failure(shell.run("timeout 20 rutile kv --certs expired"), "expired")?;
    expect_failure(
        shell.run(&format!("rutile ctl --certs foreign --pd {} tso", cluster.pd_endpoints)),
        "UnknownIssuer",
    )?;
    for command in ["doctor", "ctl stores", "bug-report"] {
        let printed = shell.run(&format!("! rutile {command} --pd {} 2>&1", cluster.pd_endpoints))?;
        expect_contains(&printed, "requires certificates; pass --certs")?;
        ensure!(!printed.contains("PROBLEM"), "{printed}");
    }
    let by_name = format!("rutile ctl --certs admin --pd localhost:{} tso", cluster.pd[0].port);
    expect_failure(shell.run(&by_name), "not valid for name")?;

    let [pd, store, sql, status] = ports::free()?;
    let start = format!(
        "timeout 20 rutile start --pd-port {pd} --kv-port {store} --sql-port {sql} --status-port {status}"
    );
    expect_failure(
        shell.run(&format!("{start} --certs node --host 127.0.0.2")),
        "rutile cert node DIR 127.0.0.2",
    )?;
    expect_failure(shell.run(&format!("{start} --insecure --host 192.0.2.1")), "this machine with --host")?;
    expect_failure(
        shell.run(&format!("{start} --join {}", cluster.pd_endpoints)),
        "requires TLS: pass --certs",
    )?;

    shell.run("cp foreign/tls.key node/")?;
    cluster.admin("ctl tso")?;
    shell.run("rutile cert node node 127.0.0.1 localhost --days 3")?;
    shell.run(&by_name)?;
    shell.run(&format!("mysql --no-defaults -h localhost --protocol tcp -P {} -u root --ssl-ca authority/ca.crt --ssl-verify-server-cert -e 'DO 1'", cluster.sql[0].port))?;
    expect_failure(cluster.admin("doctor"), "or its CA expires in")
}

/// Checks which of `users` a client with this certificate can log in as, and change to.
fn expect_admitted(shell: &Shell, port: u16, cert_dir: &str, users: &str, expected: &str) -> Result<()> {
    let script = source("tests/clients/python/certificate_logins.py");
    let admitted = shell.run(&format!("python '{}' {port} '{cert_dir}' {users}", script.display()))?;
    ensure!(admitted == format!("{expected} {expected}"), "with '{cert_dir}': {admitted}");
    Ok(())
}

#[test]
fn accounts_trust_the_configured_authority() -> Result<()> {
    let shell = Shell::new()?;
    // Without extensions, OpenSSL before 3.2 issues a certificate of version 1.
    shell.run(
        "rutile cert ca; rutile cert ca other; rutile cert client foreign --ca other; mkdir app
         openssl req -newkey rsa:2048 -nodes -keyout app/tls.key -subj /O=Shop/CN=app -out app.csr
         openssl x509 -req -in app.csr -CA authority/ca.crt -CAkey authority/ca.key -set_serial 1 -out app/tls.crt",
    )?;
    let db = Playground::start_configured(&format!("[sql.tls]\nca = '{}'", shell.path("authority/ca.crt")))?;
    sql(db.ports.sql, "CREATE USER x REQUIRE X509; CREATE USER s REQUIRE SUBJECT '/O=Shop/CN=app'")?;
    expect_admitted(&shell, db.ports.sql, "app", "x s", "['x', 's']")?;
    expect_admitted(&shell, db.ports.sql, "foreign", "x s", "[]")?;
    shell.run("cp other/ca.crt authority/")?;
    expect_admitted(&shell, db.ports.sql, "app", "x s", "[]")?;
    expect_admitted(&shell, db.ports.sql, "foreign", "x s", "['x']")
}

#[test]
fn accounts_require_client_certificates() -> Result<()> {
    let cluster = TlsCluster::start(1)?;
    let shell = &cluster.shell;
    let port = cluster.sql[0].port;
    let [_, _, console] = cluster.other_ports[0];
    // `foreign/client` has the subject of `client`.
    shell.run("rutile cert ca other; rutile cert client foreign/client --ca other")?;
    let issuer = shell.run("openssl x509 -in client/tls.crt -noout -issuer -nameopt compat")?;
    let issuer = issuer.trim_start_matches("issuer=").trim();
    sql(
        port,
        &format!(
            "CREATE USER x REQUIRE X509; CREATE USER i REQUIRE ISSUER '/CN=other';
             CREATE USER s REQUIRE SUBJECT '/CN=client/OU=rutile client' AND ISSUER '{issuer}';
             CREATE USER c REQUIRE CIPHER 'ECDHE-ECDSA-AES128-GCM-SHA256'; GRANT PROCESS ON *.* TO s"
        ),
    )?;
    for (cert_dir, users) in
        [("", "[]"), ("foreign/client", "[]"), ("admin", "['x']"), ("client", "['x', 's']")]
    {
        expect_admitted(shell, port, cert_dir, "x s i c", users)?;
    }
    let with_cipher = |cipher: &str| {
        shell.run(&format!(
            "mysql --no-defaults -h127.0.0.1 -P{port} -uc --tls-version=TLSv1.2 --ssl-cipher={cipher} \
             --ssl-cert=client/tls.crt --ssl-key=client/tls.key -e 'DO 1'"
        ))
    };
    with_cipher("ECDHE-ECDSA-AES128-GCM-SHA256")?;
    expect_failure(with_cipher("ECDHE-ECDSA-AES256-GCM-SHA384"), "1045")?;

    // The cookie of a login with the certificate is of no use without it.
    let request = |cert_dir: &str, options: &str, path: &str| {
        shell.run(&format!(
            "curl -sS -m 20 -o /dev/null -w '%{{http_code}}' --cacert authority/ca.crt --cert {cert_dir}/tls.crt \
             --key {cert_dir}/tls.key {options} https://127.0.0.1:{console}{path}"
        ))
    };
    for (cert_dir, statuses) in
        [("client", ["303", "200"]), ("admin", ["401", "303"]), ("foreign/client", ["401", "303"])]
    {
        let login = request(cert_dir, "-b cookies -c cookies -d 'user=s&password='", "/login")?;
        let page = request(cert_dir, "-b cookies", "/cluster")?;
        ensure!([login.as_str(), page.as_str()] == statuses, "{cert_dir}: {login}, {page}");
    }
    Ok(())
}

#[test]
fn files_are_private_and_doctor_reports_an_open_directory() -> Result<()> {
    let db = Playground::start_configured("[sql]\nslow-query-log = true\nlong-query-time = '0s'")?;
    let shell = Shell::new()?;
    let data = db.data_dir().display().to_string();
    let backup = format!("BACKUP DATABASE * TO 'file://{}/backup'", shell.dir().display());
    sql(db.ports.sql, &format!("CREATE TABLE test.t SELECT 1 AS a; {backup}"))?;
    let open = shell.run(&format!("find {data} {data}/slow.log backup -ignore_readdir_race -perm /077"))?;
    ensure!(open.trim().is_empty(), "{open}");
    for (mode, is_reported) in [("755", true), ("700", false)] {
        shell.run(&format!("chmod {mode} {data}"))?;
        wait_until("doctor follows the permissions", || {
            let report = shell.run(&format!("rutile doctor --pd 127.0.0.1:{} || true", db.ports.pd))?;
            Ok(report.contains("#file-permissions") == is_reported)
        })?;
    }
    Ok(())
}

#[test]
fn audit_log_records_logins_and_grants_without_secrets() -> Result<()> {
    let cluster = TlsCluster::start(1)?;
    let port = cluster.sql[0].port;
    sql(
        port,
        "CREATE USER eve IDENTIFIED BY 'hunter2'; PREPARE p FROM 'GRANT SELECT ON *.* TO eve'; EXECUTE p",
    )?;
    let as_eve = |password, statement| {
        cluster
            .shell
            .run(&format!("mysql --no-defaults -h127.0.0.1 -P{port} -ueve -p{password} -e \"{statement}\""))
    };
    expect_failure(as_eve("hunter3", "DO 1"), "1045")?;
    expect_failure(
        as_eve(
            "hunter2",
            "BACKUP DATABASE * TO 's3://b/f?secret-access-key=hunter4' ENCRYPTION_PASSWORD = 'hunter5'",
        ),
        "1227",
    )?;
    wait_until("the last event is logged", || Ok(cluster.sql[0].log().contains("s3://b/f")))?;
    let logs: String = cluster.processes().map(|process| process.log()).collect();
    for words in
        ["CREATE USER eve", "GRANT SELECT ON *.* TO eve", "\"error\":1045", "\"error\":1227", "s3://b/f"]
    {
        expect_contains(&logs, words)?;
    }
    ensure!(!logs.contains("hunter") && !logs.contains("PRIVATE KEY"), "{logs}");
    Ok(())
}
