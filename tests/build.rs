//! Sets `cfg(lacks = "…")` for each word of `RUTILE_TEST_LACKS`, so that the tests which this machine cannot
//! run are reported as ignored. `scripts/test.sh` sets the variable.

fn main() {
    println!("cargo::rerun-if-env-changed=RUTILE_TEST_LACKS");
    println!(
        r#"cargo::rustc-check-cfg=cfg(lacks, values("duckdb", "go", "imitation", "mounts", "mysql", "mysql57", "namespaces", "node"))"#
    );
    for word in std::env::var("RUTILE_TEST_LACKS").unwrap_or_default().split_whitespace() {
        println!(r#"cargo::rustc-cfg=lacks="{word}""#);
    }
}
