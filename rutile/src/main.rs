//! `rutile`: see `rutile --help`.
// scripts/pgo-rustc.sh sets `instrumented`.
#![allow(unexpected_cfgs)]

use std::process::ExitCode;

use rutile::cli::{Cli, Command};
use rutile::memory::Mimalloc;
use rutile::{error, memory, permissions, runtime};
use rutile_base::memory::{CountingAllocator, ThreadCache};
use rutile_base::{cpu, exit, supervisor};
use rutile_profile::heap::SamplingAllocator;

#[global_allocator]
static ALLOCATOR: CountingAllocator<SamplingAllocator<ThreadCache<Mimalloc>>> =
    CountingAllocator(SamplingAllocator(ThreadCache(Mimalloc)));

/// Raises the soft limit on open files, which is often 1,024, to the hard limit. `rutile doctor` reports a
/// low one.
fn raise_open_files_limit() {
    use nix::sys::resource::{Resource, getrlimit, setrlimit};
    if let Ok((_, hard)) = getrlimit(Resource::RLIMIT_NOFILE) {
        let _ = setrlimit(Resource::RLIMIT_NOFILE, hard, hard);
    }
}

fn main() -> ExitCode {
    let cli = Cli::from_process();
    // Manual pages are for all users of the machine.
    if !matches!(cli.command, Some(Command::Manpages { .. })) {
        permissions::create_files_privately();
    }
    raise_open_files_limit();
    let runtime = match runtime::build("rutile-worker") {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("rutile: {error}");
            return ExitCode::FAILURE;
        }
    };
    memory::spawn_thread();
    supervisor::install();
    cpu::install();
    let result = rutile::run(cli, &runtime);
    supervisor::uninstall();
    // Do not wait for remaining tasks, such as a client's query.
    runtime.shutdown_background();
    #[cfg(instrumented)]
    write_profile();
    match result {
        Ok(()) => exit::now(0),
        Err(rutile::Error::Pd(refusal)) if refusal.is_removal() => {
            exit::with_status(error::REMOVED_EXIT_STATUS, &refusal.to_string())
        }
        Err(failure) => exit::with_error(&error::one_line(&failure)),
    }
}

/// Writes the execution counts for profile-guided optimization. [`exit::now`] skips the handler that would do
/// so.
#[cfg(instrumented)]
#[allow(unsafe_code)]
fn write_profile() {
    // SAFETY: The profiler runtime defines this function, which takes no arguments and can be called at any
    // time.
    unsafe extern "C" {
        safe fn __llvm_profile_write_file() -> std::ffi::c_int;
    }
    __llvm_profile_write_file();
}
