//! Checks of `docker-compose.yml` and `Dockerfile` that need no container engine.

use std::net::TcpStream;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use rutile_tests::wait::wait_until;
use rutile_tests::{process, tools};

fn read(name: &str) -> Result<String> {
    let path = tools::clients_dir().join("../..").join(name);
    std::fs::read_to_string(&path).with_context(|| path.display().to_string())
}

/// The binary accepts the command line of every service.
#[test]
fn compose_file_commands_are_valid() -> Result<()> {
    let compose = read("docker-compose.yml")?;
    let mut commands: Vec<&str> =
        compose.lines().filter_map(|line| line.trim().strip_prefix("command: ")).collect();
    let proxy = commands.pop().filter(|command| command.starts_with("proxy ")).context("no proxy")?;
    tools::run(Command::new(process::binary()?).args(proxy.split_whitespace()).arg("--help"))?;
    ensure!(
        commands.len() == 3 && commands.iter().all(|command| command.starts_with("start ")),
        "{commands:?}"
    );
    for command in commands {
        let printed = tools::run(
            Command::new(process::binary()?).args(command.split_whitespace()).arg("--print-config"),
        )?;
        ensure!(printed.contains("addr"), "{command}: {printed}");
    }
    for name in ["node1", "node2", "node3"] {
        ensure!(compose.contains(&format!("volumes: [\"{name}:")), "{name} has no volume");
    }
    Ok(())
}

/// The image's default command is valid and serves only the MySQL port to the network. The documented ports
/// are exposed.
#[test]
fn the_image_starts_the_playground() -> Result<()> {
    let image = read("Dockerfile")?;
    let list = image.lines().find_map(|line| line.strip_prefix("CMD ")).context("no CMD")?;
    let arguments: Vec<String> = serde_json::from_str(list)?;
    let printed = tools::run(Command::new(process::binary()?).args(&arguments).arg("--print-config"))?;
    ensure!(!list.contains("--insecure"), "{list}");
    for setting in ["host = \"127.0.0.1\"", "sql-host = \"0.0.0.0\""] {
        ensure!(printed.lines().any(|line| line == setting), "no {setting} in {printed}");
    }
    let ports = image.lines().find_map(|line| line.strip_prefix("EXPOSE ")).context("no EXPOSE")?;
    for port in ["4000", "10780", "2379", "2380", "20160", "20180"] {
        ensure!(ports.split(' ').any(|p| p == port), "{port} is not exposed");
    }
    Ok(())
}

#[test]
fn sql_host_opens_only_the_mysql_port() -> Result<()> {
    let playground = process::Playground::start_with(&["--sql-host", "0.0.0.0"])?;
    // A socket that is bound to 127.0.0.1 does not accept connections to another address.
    let is_open = |port: u16| TcpStream::connect(("127.0.0.2", port)).is_ok();
    ensure!(is_open(playground.ports.sql));
    ensure!(!is_open(playground.ports.pd) && !is_open(playground.ports.status));
    wait_until("root has a password", || Ok(playground.log().contains("Root password")))
}
