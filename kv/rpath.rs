//! Lets executables find a prebuilt RocksDB shared library at run time (see `scripts/rocksdb.sh`).
//!
//! Link arguments apply only to the package that emits them, so every package that links `rutile-kv-engine`
//! into an executable uses this build script.

use std::env;

pub fn main() {
    println!("cargo::rerun-if-env-changed=ROCKSDB_COMPILE");
    println!("cargo::rerun-if-env-changed=ROCKSDB_LIB_DIR");
    let from_source = env::var("ROCKSDB_COMPILE").is_ok_and(|v| v == "1" || v.eq_ignore_ascii_case("true"));
    if !from_source && let Ok(directory) = env::var("ROCKSDB_LIB_DIR") {
        println!("cargo::rustc-link-arg=-Wl,-rpath,{directory}");
    }
}
