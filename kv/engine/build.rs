//! Compiles RocksDB's encrypted environment, which its C interface lacks.

#[path = "../rpath.rs"]
mod rpath;

const SOURCE: &str = "src/encrypted_env.cc";

fn main() {
    rpath::main();
    println!("cargo::rerun-if-changed={SOURCE}");
    // A prebuilt library has the same version as the bundled source, so these headers fit both.
    let bundled =
        std::env::var("DEP_ROCKSDB_CARGO_MANIFEST_DIR").expect("librocksdb-sys names its directory");
    cc::Build::new()
        .cpp(true)
        .std("c++23")
        .define("NDEBUG", None)
        .flag(format!("-isystem{bundled}/rocksdb/include"))
        .file(SOURCE)
        .compile("encrypted_env");
}
