#!/usr/bin/env bash
# Builds the executable that is distributed, dist/rutile in the target directory, with profile-guided optimization (see
# "Profile-guided Optimization" in the rustc book). It compiles an instrumented executable, runs the workload in
# pgo-train/ on it, and compiles again with the recorded execution counts.
set -euo pipefail
cd "$(dirname "$0")/.."
command -v python3 >/dev/null || { echo "the training workload needs python3" >&2; exit 1; }
profdata=$(scripts/llvm-profdata.sh)

CARGO_TARGET_DIR=$(realpath -m "${CARGO_TARGET_DIR:-$HOME/.cache/rutile/target}")
export CARGO_TARGET_DIR RUSTC_WORKSPACE_WRAPPER=$PWD/scripts/pgo-rustc.sh
# Compile the bundled C libraries, so that the executable is self-contained. Zstandard's build script cannot be told to
# ignore .cargo/zstd.toml, so Cargo runs outside the repository, where it reads none of the files in .cargo.
export ROCKSDB_COMPILE=1 PCRE2_SYS_STATIC=1
unset ZSTD_SYS_USE_PKG_CONFIG
manifest=$PWD/Cargo.toml
executable=$CARGO_TARGET_DIR/dist/rutile training=$CARGO_TARGET_DIR/dist/training

# Cargo does not know that the wrapper's flags differ between the stages.
build() (
  cd /
  cargo clean --manifest-path "$manifest" --quiet --profile dist --workspace
  cargo build --manifest-path "$manifest" --profile dist --locked --workspace --bin rutile
)

PGO_PROFILE='' build
rm -rf "$training"
mkdir "$training"
# If the training fails, the instrumented executable must not be mistaken for the result.
mv "$executable" "$training/rutile"
LLVM_PROFILE_FILE=$training/%m.profraw scripts/pgo-train/run.py "$training/rutile"
"$profdata" merge --output "$training/rutile.profdata" "$training"/*.profraw
PGO_PROFILE=$training/rutile.profdata build
echo "$executable"
