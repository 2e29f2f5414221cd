//! External programs that tests drive. `make setup` installs them; a test fails if one is missing.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use anyhow::{Context, Result, bail};

/// Returns the `tests/clients` directory of this workspace.
#[must_use]
pub fn clients_dir() -> PathBuf {
    PathBuf::from(std::env::var("CARGO_MANIFEST_DIR").expect("run by cargo")).join("clients")
}

/// Returns the Python interpreter of the environment that `make setup` created.
#[must_use]
pub fn python() -> PathBuf {
    let venv = std::env::var_os("RUTILE_VENV").map_or_else(
        || PathBuf::from(std::env::var_os("HOME").unwrap_or_default()).join(".cache/rutile/venv"),
        PathBuf::from,
    );
    venv.join("bin/python")
}

/// Runs a command to completion and returns its stdout followed by its stderr.
///
/// # Errors
///
/// Fails with the command's output if it cannot start or exits with a non-zero status.
pub fn run(command: &mut Command) -> Result<String> {
    let output: Output = command.output().with_context(|| format!("run {command:?}"))?;
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    if !output.status.success() {
        // The reason comes first, since summaries show only the beginning of a failure.
        bail!("{command:?} ended with {}:\n{stderr}{stdout}", output.status);
    }
    Ok(format!("{stdout}{stderr}"))
}

/// Compiles the file `source` of the Maven project `project` in `tests/clients` into `target`. Returns the
/// class path. `source` may also be an absolute path.
///
/// # Errors
///
/// Fails if Maven or `javac` fails.
pub fn build_java(project: &str, source: &str, target: &Path) -> Result<String> {
    // Maven does not lock its local repository against concurrent builds, which may be in other test
    // processes.
    let maven = std::fs::File::open(clients_dir())?;
    maven.lock()?;
    let project = clients_dir().join(project);
    let jars = target.join("classpath");
    run(Command::new("mvn")
        .args(["-q", "-B", "dependency:build-classpath"])
        .arg(format!("-Dmdep.outputFile={}", jars.display()))
        .current_dir(&project))?;
    let jars = std::fs::read_to_string(jars)?;
    let source = project.join("src/main/java/rutile").join(source);
    run(Command::new("javac").arg("-cp").arg(&jars).arg("-d").arg(target).arg(source))?;
    Ok(format!("{}:{jars}", target.display()))
}

/// Builds the Go program `project` in `tests/clients` into `target`. Returns its path. `project` may also be
/// an absolute path.
///
/// # Errors
///
/// Fails if the build fails.
pub fn build_go(project: &str, target: &Path) -> Result<PathBuf> {
    let program = target.join("program");
    run(Command::new("go")
        .arg("build")
        .arg("-o")
        .arg(&program)
        .arg(".")
        .current_dir(clients_dir().join(project)))?;
    Ok(program)
}

/// Reads a number from an environment variable.
pub fn env_number(name: &str, default: u64) -> u64 {
    std::env::var(name)
        .map_or(default, |text| text.parse().unwrap_or_else(|_| panic!("{name} must be a number")))
}

/// Prints a prominent notice that part of a test is skipped in this environment.
pub fn skip(subject: &str, reason: &str) {
    eprintln!("\n*** NOT TESTED HERE: {subject}: {reason} ***\n");
}
