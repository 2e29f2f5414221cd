#!/usr/bin/env bash
# Builds pgo/release/rutile in the target directory with profile-guided optimization (see "Profile-guided
# Optimization" in the rustc book). It compiles an instrumented executable, runs pgo-train.sh on it, and compiles again
# with the recorded execution counts. Needs `make setup-bench` and rustup's llvm-tools component.
set -euo pipefail
cd "$(dirname "$0")/.."
profdata=$(rustc --print target-libdir)/../bin/llvm-profdata
[ -x "$profdata" ] || { echo "llvm-profdata is missing: run 'rustup component add llvm-tools'" >&2; exit 1; }

export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$HOME/.cache/rutile/target}/pgo
export RUSTC_WORKSPACE_WRAPPER=$PWD/scripts/pgo-rustc.sh
executable=$CARGO_TARGET_DIR/release/rutile counts=$CARGO_TARGET_DIR/counts

# Cargo does not know that the wrapper's flags differ between the stages.
build() {
  cargo clean --quiet --release --workspace
  cargo build --release --locked --workspace --bin rutile
}

PGO_PROFILE='' build
rm -rf "$counts"
RUTILE_BIN=$executable LLVM_PROFILE_FILE=$counts/%m.profraw scripts/pgo-train.sh
"$profdata" merge --output "$counts/rutile.profdata" "$counts"/*.profraw
PGO_PROFILE=$counts/rutile.profdata build
echo "$executable"
