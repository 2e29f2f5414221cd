//! Partial revokes. They are not among the `.slt` cases because `partial_revokes` changes the meaning of all
//! grants.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use rutile_tests::process::{Playground, SqlServer};

use super::accounts::{connect_as, error_code};

/// Runs a script in the format of `partial_revokes.txt`. `root` uses the first port, and all other users the
/// second.
pub(super) async fn run_script(ports: [u16; 2], script: &str) -> Result<()> {
    let mut sessions: BTreeMap<&str, Conn> = BTreeMap::new();
    let mut lines =
        script.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#')).peekable();
    while let Some(line) = lines.next() {
        let (user, sql) = line.split_once(": ").context("a line without a user")?;
        let expected: Vec<&str> =
            std::iter::from_fn(|| lines.next_if(|next| next.starts_with(['=', '!']))).collect();
        let mut conn = match sessions.remove(user) {
            Some(conn) => conn,
            None => connect_as(ports[usize::from(user != "root")], user).await?,
        };
        let mut actual = Vec::new();
        for statement in sql.split("; ") {
            match conn.query::<mysql_async::Row, _>(statement).await {
                Ok(rows) => actual.extend(
                    rows.iter().filter_map(|row| row.get::<String, _>(0)).map(|text| format!("= {text}")),
                ),
                Err(mysql_async::Error::Server(error)) => actual.push(format!("! {}", error.code)),
                Err(error) => return Err(error.into()),
            }
        }
        ensure!(actual == expected, "{line}: {actual:?} instead of {expected:?}");
        sessions.insert(user, conn);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partial_revokes_behave_as_in_mysql_on_all_servers() -> Result<()> {
    let db = Playground::start()?;
    let second = SqlServer::start(&db)?;
    run_script([db.ports.sql, second.port], include_str!("partial_revokes.txt")).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partial_revokes_limit_backups_and_survive_a_restore() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let url = format!("file://{}", dir.path().display());
    let db = Playground::start_configured(
        "[sql]\nlower-case-table-names = 2\n[sql.variables]\npartial_revokes = true",
    )?;
    let script = format!(
        "root: CREATE DATABASE a; CREATE DATABASE b; CREATE TABLE a.t (i INT); CREATE TABLE b.t (i INT)
         root: CREATE USER op; GRANT SELECT, CREATE, FILE, SUPER ON *.* TO op; REVOKE SELECT ON A.* FROM op
         op: BACKUP DATABASE * TO '{url}/denied'
         ! 1044
         op: EXPORT TABLE a.t TO '{url}/denied'
         ! 1044
         op: RESTORE DATABASE a AS c FROM '{url}/all'
         ! 1044"
    );
    run_script([db.ports.sql; 2], &script).await?;
    connect_as(db.ports.sql, "op").await?.query_drop(format!("BACKUP DATABASE b TO '{url}/b'")).await?;
    db.connect("").await?.query_drop(format!("BACKUP DATABASE * TO '{url}/all'")).await?;
    drop(db);

    let mut db = Playground::start()?;
    let mut root = db.connect("").await?;
    // This cluster tells `A` from `a`.
    root.query_drop(format!("RESTORE DATABASE * FROM '{url}/all' IGNORE_LOWER_CASE_TABLE_NAMES")).await?;
    // Neither of these turns the variable off.
    root.query_drop("RESET PERSIST; SET PERSIST_ONLY partial_revokes = OFF").await?;
    drop(root);
    db.stop()?;
    db.spawn()?;
    let mut op = connect_as(db.ports.sql, "op").await?;
    assert_eq!(error_code(&mut op, "SELECT * FROM a.t").await?, 1142);
    assert_eq!(op.query_first("SELECT @@partial_revokes").await?, Some(1));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dumped_accounts_keep_partial_revokes_and_tls_requirements() -> Result<()> {
    let db = Playground::start()?;
    let script = r#"
        root: USE mysql; DROP TABLE IF EXISTS user
        root: CREATE TABLE user (host TEXT, user TEXT, plugin TEXT, select_priv TEXT, ssl_type TEXT, x509_subject BLOB, user_attributes JSON)
        root: INSERT INTO user VALUES ('%', 'app', 'caching_sha2_password', 'Y', 'SPECIFIED', '/CN=app', '{"Restrictions": [{"Database": "a", "Privileges": ["SELECT"]}]}')
        root: INSERT INTO user VALUES ('%', 'bad', 'caching_sha2_password', 'Y', '', '', '[]')
        root: FLUSH PRIVILEGES; SHOW GRANTS FOR app; SELECT CONCAT(@@partial_revokes)
        = GRANT SELECT ON *.* TO `app`@`%`
        = REVOKE SELECT ON `a`.* FROM `app`@`%`
        = 1
        root: SHOW GRANTS FOR bad
        ! 1141"#;
    run_script([db.ports.sql; 2], script).await?;
    let created: Option<String> = db.connect("").await?.query_first("SHOW CREATE USER app").await?;
    ensure!(created.as_ref().is_some_and(|text| text.contains(" REQUIRE SUBJECT '/CN=app' ")), "{created:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revoke_all_needs_an_unrestricted_grant_option() -> Result<()> {
    let db = Playground::start()?;
    let script = "
        root: SET GLOBAL partial_revokes = ON; CREATE USER adm, u; GRANT SELECT ON a.* TO u
        root: GRANT ALL ON *.* TO adm WITH GRANT OPTION; REVOKE GRANT OPTION ON a.* FROM adm
        adm: REVOKE ALL ON *.* FROM u
        ! 3879";
    run_script([db.ports.sql; 2], script).await
}
