//! `rutile encrypt`, and starts with a key that does not fit.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};
use mysql_async::prelude::*;
use rutile_tests::process::{Playground, binary};

const MARKER: &str = "Qx7-plain-marker";

fn files(dir: &Path) -> Result<BTreeMap<PathBuf, Vec<u8>>> {
    let mut found = BTreeMap::new();
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            found.extend(files(&path)?);
        } else {
            found.insert(path.clone(), std::fs::read(path)?);
        }
    }
    Ok(found)
}

fn files_with_marker(dir: &Path) -> Result<Vec<PathBuf>> {
    let has_marker = |bytes: &[u8]| String::from_utf8_lossy(bytes).contains(MARKER);
    Ok(files(dir)?.into_iter().filter(|(_, bytes)| has_marker(bytes)).map(|(path, _)| path).collect())
}

/// Runs a command, and returns its error output, which is empty exactly if it succeeds.
fn run(args: &[&str]) -> Result<String> {
    let output = Command::new(binary()?).args(args).output()?;
    let errors = String::from_utf8(output.stderr)?;
    ensure!(output.status.code() == Some(i32::from(!errors.is_empty())), "{}: {errors}", output.status);
    Ok(errors)
}

/// Checks that a playground and a node refuse to start with one line, and change nothing.
fn expect_refusal(dir: &str, key_args: &[&str], expected: &str) -> Result<()> {
    let before = files(Path::new(dir))?;
    for command in ["playground", "start"] {
        // The address is not this machine's, so a server that passed the check would fail too.
        let args = [command, "--data-dir", dir, "--host", "192.0.2.1", "--insecure"];
        let errors = run(&[&args[..], key_args].concat())?;
        ensure!(errors.lines().count() == 1 && errors.contains(expected), "{command}: {errors}");
    }
    ensure!(files(Path::new(dir))? == before, "the directory has changed");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_playground_is_converted_and_needs_its_key() -> Result<()> {
    let mut db = Playground::start_configured("stores = 2")?;
    let beside = |name: &str| db.data_dir().with_file_name(name).display().to_string();
    let key = beside("master.key");
    let wrong = beside("wrong.key");
    let config = beside("rutile.toml");
    let dir = db.data_dir().display().to_string();
    for path in [key.as_str(), wrong.as_str()] {
        ensure!(run(&["encrypt", "--generate-key", path])?.is_empty());
    }
    ensure!(run(&["encrypt", "--generate-key", &key])?.contains("exists"));
    let encrypt = |key: &str| run(&["encrypt", "--data-dir", &dir, "--encryption-key", key]);

    let mut conn = db.connect("").await?;
    conn.query_drop("CREATE DATABASE d").await?;
    conn.query_drop("CREATE TABLE d.t (v VARCHAR(40) PRIMARY KEY, w VARCHAR(40))").await?;
    conn.query_drop(format!("INSERT INTO d.t VALUES ('{MARKER}', '{MARKER}')")).await?;
    drop(conn);
    ensure!(encrypt(&key)?.contains("stop it first"));
    db.kill()?;
    ensure!(!files_with_marker(db.data_dir())?.is_empty());
    std::fs::write(db.data_dir().join("slow.log"), MARKER)?;
    expect_refusal(&dir, &["--encryption-key", &key], "is not encrypted")?;

    let inside = format!("{dir}/tmp/inside.key");
    std::fs::create_dir_all(format!("{dir}/tmp"))?;
    std::fs::copy(&key, &inside)?;
    ensure!(encrypt(&inside)?.contains("move the key elsewhere"));

    // This is the state after a crash between two servers.
    ensure!(run(&["encrypt", "--data-dir", &format!("{dir}/pd"), "--encryption-key", &key])?.is_empty());
    expect_refusal(&dir, &["--encryption-key", &key], "only partly encrypted")?;
    ensure!(encrypt(&wrong)?.contains("wrong master key"));
    for _ in 0..2 {
        assert_eq!(encrypt(&key)?, "");
    }
    assert_eq!(files_with_marker(db.data_dir())?, Vec::<PathBuf>::new());
    expect_refusal(&dir, &[], "name its master key")?;
    expect_refusal(&dir, &["--encryption-key", &wrong], "wrong master key")?;
    expect_refusal(&dir, &["--encryption-key", "command:false"], "cannot get the master key")?;
    let pd_key = format!("{dir}/pd/ENCRYPTION");
    let aside = format!("{key}.pd");
    std::fs::rename(&pd_key, &aside)?;
    expect_refusal(&dir, &["--encryption-key", &key], "is damaged, missing")?;
    std::fs::rename(&aside, &pd_key)?;

    std::fs::write(config, format!("stores = 2\nencryption-key = 'command:cat {key}'"))?;
    db.spawn()?;
    let found: Option<String> = db.connect("d").await?.query_first("SELECT w FROM t").await?;
    assert_eq!(found.as_deref(), Some(MARKER));
    db.stop()?;
    assert_eq!(files_with_marker(db.data_dir())?, Vec::<PathBuf>::new());
    ensure!(run(&["recover", "--data-dir", &dir, "--dry-run"])?.contains("name its master key"));
    assert_eq!(run(&["recover", "--data-dir", &dir, "--dry-run", "--encryption-key", &key])?, "");
    Ok(())
}

/// Runs the guide's commands: its first block on one machine, and its second on each of two nodes.
#[test]
fn documented_rotation_gives_all_nodes_the_same_key() -> Result<()> {
    let guide = std::fs::read_to_string(super::machines::source("docs/operating/encryption.md"))?;
    let section = guide.split("\n## ").find(|section| section.starts_with("Rotate")).unwrap_or_default();
    let commands = |block: &str| {
        Vec::from_iter(block.lines().filter_map(|line| line.trim().strip_prefix("$ "))).join("\n")
    };
    let blocks = Vec::from_iter(section.split("```console").skip(1).map(commands));
    let [once, on_every_node] = blocks.as_slice() else { anyhow::bail!("{blocks:?}") };
    let shell = super::machines::Shell::new()?;
    shell.run(&format!("rutile encrypt --generate-key old.key; {once}"))?;
    for node in ["a", "b"] {
        shell.run(&format!("mkdir {node}; cp -p old.key {node}/master.key; cat new.key >{node}/new.key"))?;
        shell.run(&on_every_node.replace("/etc/rutile", node))?;
        ensure!(
            shell.run(&format!("cat new.key old.key | cmp - {node}/master.key; stat -c %a {node}/*"))?
                == "600"
        );
    }
    Ok(())
}
