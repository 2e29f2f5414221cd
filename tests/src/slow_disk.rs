//! Slow-disk injection: an `LD_PRELOAD` library that delays `fsync` and `fdatasync` by the number of
//! milliseconds stored in a file.

use std::path::{Path, PathBuf};
use std::process::Command;

/// Environment variable that holds the path of the delay file.
pub const DELAY_FILE_ENV: &str = "SLOW_DISK_FILE";

const SOURCE: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

static void inject_delay(void) {
    const char *path = getenv("SLOW_DISK_FILE");
    FILE *file = path ? fopen(path, "r") : NULL;
    int ms = 0;
    if (!file) return;
    if (fscanf(file, "%d", &ms) == 1 && ms > 0) usleep(1000 * ms);
    fclose(file);
}
int fsync(int fd) {
    static int (*real)(int);
    if (!real) real = (int (*)(int))dlsym(RTLD_NEXT, "fsync");
    inject_delay();
    return real(fd);
}
int fdatasync(int fd) {
    static int (*real)(int);
    if (!real) real = (int (*)(int))dlsym(RTLD_NEXT, "fdatasync");
    inject_delay();
    return real(fd);
}
"#;

/// Compiles the library into `dir`.
pub fn build_library(dir: &Path) -> PathBuf {
    let (source, library) = (dir.join("slow_disk.c"), dir.join("slow_disk.so"));
    std::fs::write(&source, SOURCE).unwrap();
    let compiled =
        Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([&library, &source]).arg("-ldl").output();
    let output = compiled.expect("cc is installed, because it links Rust programs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    library
}
