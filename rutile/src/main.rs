//! `rutile`: see `rutile --help`.
// scripts/pgo-rustc.sh sets `instrumented`.
#![allow(unexpected_cfgs)]

use std::process::ExitCode;

use clap::Parser;
use rutile::cli::{Cli, Command};
use rutile::{backup, cert, ctl, doctor, error, memory, node, processes, recover, runtime};
use rutile_base::exit;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Raises the soft limit on open files, which is often 1,024, to the hard limit. `rutile doctor` reports a low one.
fn raise_open_files_limit() {
    use nix::sys::resource::{Resource, getrlimit, setrlimit};
    if let Ok((_, hard)) = getrlimit(Resource::RLIMIT_NOFILE) {
        let _ = setrlimit(Resource::RLIMIT_NOFILE, hard, hard);
    }
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    raise_open_files_limit();
    let runtime = match runtime::build("rutile-worker") {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("rutile: {error}");
            return ExitCode::FAILURE;
        }
    };
    memory::spawn_purge_thread();
    let result = runtime.block_on(async {
        match cli.command {
            None => processes::playground(&cli.playground).await,
            Some(Command::Playground(args)) => processes::playground(&args).await,
            Some(Command::Start(args)) => node::run(&args).await,
            Some(Command::Pd(args)) => processes::pd(&args).await,
            Some(Command::Kv(args)) => processes::kv(&args).await,
            Some(Command::Sql(args)) => processes::sql(&args).await,
            Some(Command::Ctl(args)) => ctl::run(&args).await,
            Some(Command::Import(args)) => rutile_import::run(&args).await.map_err(Into::into),
            Some(Command::Backup(args)) => backup::back_up(&args).await,
            Some(Command::Restore(args)) => backup::restore(&args).await,
            Some(Command::Cert(command)) => cert::run(&command),
            Some(Command::Doctor(args)) => doctor::run(&args).await,
            Some(Command::Recover(args)) => recover::run(&args).await,
            Some(Command::Completions { shell }) => {
                Cli::print_completions(shell);
                Ok(())
            }
        }
    });
    // Do not wait for remaining tasks, such as a client's query.
    runtime.shutdown_background();
    if let Err(failure) = &result {
        eprintln!("rutile: {}", error::one_line(failure));
    }
    #[cfg(instrumented)]
    write_profile();
    exit::now(u8::from(result.is_err()))
}

/// Writes the execution counts for profile-guided optimization. [`exit::now`] skips the handler that would do so.
#[cfg(instrumented)]
#[allow(unsafe_code)]
fn write_profile() {
    // SAFETY: The profiler runtime defines this function, which takes no arguments and can be called at any time.
    unsafe extern "C" {
        safe fn __llvm_profile_write_file() -> std::ffi::c_int;
    }
    __llvm_profile_write_file();
}
