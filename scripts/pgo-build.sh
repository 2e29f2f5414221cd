#!/usr/bin/env bash
# Builds the executable that is distributed, dist/rutile in the target directory, with profile-guided optimization (see
# "Profile-guided Optimization" in the rustc book). There are three stages:
#
#   1. Compile an instrumented executable.
#   2. Run the workload in pgo-train/ on it, which records execution counts.
#   3. Compile again with those counts.
#
# After an interruption, run the script again. It skips a stage that has finished if the stage's inputs are the same, and
# continues a compilation with the crates that are left. To start over, delete dist/training in the target directory.
set -euo pipefail
cd "$(dirname "$0")/.."
command -v python3 >/dev/null || { echo "the training workload needs python3" >&2; exit 1; }
profdata=$(scripts/llvm-profdata.sh)

CARGO_TARGET_DIR=$(realpath -m "${CARGO_TARGET_DIR:-$HOME/.cache/rutile/target}")
# Both compilations must use the same wrapper. Its path affects the names of symbols, by which the counts are found.
export CARGO_TARGET_DIR RUSTC_WORKSPACE_WRAPPER=$PWD/scripts/pgo-rustc.sh
# Compile the bundled C libraries, so that the executable is self-contained. It also contains the C++ library, because the
# compiler's can be newer than that of the machine on which it runs.
export ROCKSDB_COMPILE=1 CXXSTDLIB_STATIC=1
unset ZSTD_SYS_USE_PKG_CONFIG
repository=$PWD executable=$CARGO_TARGET_DIR/dist/rutile training=$CARGO_TARGET_DIR/dist/training
mkdir -p "$training"
exec 9>"$training/lock"
flock --nonblock 9 || { echo "another profile-guided build is running in $CARGO_TARGET_DIR" >&2; exit 1; }

# Zstandard's build script cannot be told to ignore .cargo/zstd.toml. Cargo therefore runs outside the repository, with a
# copy of the configuration that does not include the files for the prebuilt libraries.
grep -v '^include = ' .cargo/config.toml >"$training/config.toml"
dist_cargo() (
  cd /
  cargo "$@" --config "$training/config.toml" --manifest-path "$repository/Cargo.toml" --profile dist --locked --workspace
)

digest() { sha256sum | cut -d ' ' -f 1; }

# A stamp is a file that holds a digest of the inputs of a finished step.
has_stamp() { # name digest
  [ "$(cat "$training/$1.stamp" 2>/dev/null)" = "$2" ]
}

# Cargo does not see the flags that the wrapper adds, so the workspace's crates are deleted when those flags change.
compile() { # execution counts, or nothing for an instrumented executable
  local flags
  flags=$(cat scripts/pgo-rustc.sh "$@" | digest)
  if ! has_stamp flags "$flags"; then
    rm -f "$training/flags.stamp"
    dist_cargo clean --quiet
    echo "$flags" >"$training/flags.stamp"
  fi
  PGO_PROFILE=${1:-} dist_cargo build --bin rutile
}

# Prints the repository's files that the executable was compiled from, according to Cargo's dependency file.
list_sources() {
  local paths path
  # shellcheck disable=SC2162 # Backslashes escape the spaces in paths.
  read -a paths <"$executable.d"
  for path in "${paths[@]:1}"; do
    if [[ $path == "$repository"/* && $path != "$CARGO_TARGET_DIR"/* ]]; then
      echo "${path#"$repository"/}"
    fi
  done
}

# A source can be a directory, or can have been deleted since.
sources_digest() {
  {
    rustc -vV
    c++ --version
    echo "${RUSTFLAGS:-}"
    {
      cat "$training/sources"
      printf '%s\n' Cargo.lock .cargo/config.toml scripts/pgo-{build,rustc}.sh
      find . -name target -prune -o -name Cargo.toml -print
    } | xargs -d '\n' sh -c 'find "$@" -type f -exec sha256sum {} +' find 2>&1 | LC_ALL=C sort || true
  } | digest
}

if [ -e "$training/rutile" ] && has_stamp instrumented "$(sources_digest)"; then
  echo "stage 1 of 3: the instrumented executable is up to date"
else
  echo "stage 1 of 3: compiling an instrumented executable"
  rm -f "$training"/{instrumented,counts}.stamp
  compile
  # If the training fails, the instrumented executable must not be mistaken for the result.
  mv "$executable" "$training/rutile"
  list_sources >"$training/sources"
  [ -s "$training/sources" ] || { echo "$executable.d names no file in $repository" >&2; exit 1; }
  sources_digest >"$training/instrumented.stamp"
fi

workload=$(cat scripts/pgo-train/*.{py,sql} | digest)
if [ -e "$training/rutile.profdata" ] && has_stamp counts "$workload"; then
  echo "stage 2 of 3: the execution counts are up to date"
else
  echo "stage 2 of 3: running the training workload"
  rm -f "$training"/{counts.stamp,*.profraw}
  LLVM_PROFILE_FILE=$training/%m.profraw scripts/pgo-train/run.py "$training/rutile"
  "$profdata" merge --output "$training/rutile.profdata" "$training"/*.profraw
  echo "$workload" >"$training/counts.stamp"
fi

# Cargo itself knows what is left to do.
echo "stage 3 of 3: compiling with the execution counts"
compile "$training/rutile.profdata"
echo "$executable"
