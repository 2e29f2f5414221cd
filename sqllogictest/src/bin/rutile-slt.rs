//! `rutile-slt check|update [FILE …]`: runs the cases against the server in `MYSQL_PEER=host:port` (root, no
//! password). A file with the extension `.matrix` is run as a privilege matrix.
//!
//! `rutile-slt tikv [FILE …]` checks them against the TiKV stand-in instead, with the executable in
//! `RUTILE_BIN`.

use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use rutile_slt::{Mode, cases_dir, files, run_file, run_file_on_tikv};
use rutile_tests::privilege_matrix;

fn peer_address() -> Result<(String, u16)> {
    let peer = std::env::var("MYSQL_PEER").context("set MYSQL_PEER=host:port")?;
    let (host, port) = peer.rsplit_once(':').context("MYSQL_PEER is not host:port")?;
    Ok((host.to_owned(), port.parse().context("MYSQL_PEER's port is not a number")?))
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let mut args = std::env::args().skip(1);
    let peer = match args.next().as_deref() {
        Some("check") => Some((Mode::Check, peer_address()?)),
        Some("update") => Some((Mode::Update, peer_address()?)),
        Some("tikv") => None,
        _ => bail!(
            "usage: rutile-slt check|update [FILE …], with MYSQL_PEER=host:port; rutile-slt tikv [FILE …]"
        ),
    };
    let mut chosen: Vec<PathBuf> = args.map(PathBuf::from).collect();
    if chosen.is_empty() {
        chosen = files(&cases_dir())?;
        let is_extension = |text: String| text.lines().any(|line| line == "# Not supported by MySQL.");
        chosen.retain(|file| peer.is_none() || !std::fs::read_to_string(file).is_ok_and(is_extension));
    }
    let mut failed = 0;
    for file in &chosen {
        let is_matrix = file.extension().is_some_and(|extension| extension == "matrix");
        let result = match &peer {
            Some((Mode::Check, (host, port))) if is_matrix => {
                privilege_matrix::check(host, *port, file).await
            }
            Some((Mode::Update, (host, port))) if is_matrix => {
                privilege_matrix::record(host, *port, file).await
            }
            Some((mode, (host, port))) => run_file(host, *port, file, *mode).await,
            None => run_file_on_tikv(file).await.map(drop),
        };
        match result {
            Ok(()) => println!("ok    {}", file.display()),
            Err(e) => {
                failed += 1;
                println!("FAIL  {}\n{e:#}", file.display());
            }
        }
    }
    println!("{} passed, {failed} failed", chosen.len() - failed);
    if failed > 0 {
        std::process::exit(1);
    }
    Ok(())
}
