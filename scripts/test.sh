#!/usr/bin/env bash
# Runs tests in the test build. The arguments are those of `cargo test`:
#
#   scripts/test.sh -p rutile-executor --lib key_ranges
#   scripts/test.sh -p rutile-tests transactions::locking
#
# The test build optimizes the workspace's crates lightly (test-rustc.sh), which compiles much faster than
# the release build, and shares the release build's dependencies. Its executables are in test/release of the
# target directory, so release/rutile is always the fully optimized one. If RUTILE_BIN is set, the system tests
# and the SQL cases run against that executable instead. TEST_BUILD=release selects the release build for the
# tests and the executable.
#
# Every test has a timeout (test-runner.py). The script lists the slowest tests, and fails if no test has run.
set -euo pipefail
cd "$(dirname "$0")/.."
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$HOME/.cache/rutile/target}
if [ "${TEST_BUILD:-}" != release ]; then
  export CARGO_BUILD_BUILD_DIR=$CARGO_TARGET_DIR
  export CARGO_TARGET_DIR=$CARGO_BUILD_BUILD_DIR/test
  export CARGO_INCREMENTAL=${CARGO_INCREMENTAL:-1}
  export RUSTC_WORKSPACE_WRAPPER=$PWD/scripts/test-rustc.sh
fi
options=(--release --locked)

# Tests that need one of these are reported as ignored; see tests/build.rs. `make setup` installs all other programs.
lacks=()
"${RUTILE_VENV:-$HOME/.cache/rutile/venv}/bin/python" -c 'import duckdb' 2>/dev/null || lacks+=(duckdb)
command -v go >/dev/null || lacks+=(go)
command -v npm >/dev/null || lacks+=(node)
scripts/mysql.sh is-installed || lacks+=(mysql)
RUTILE_MYSQL_VERSION=5.7.20 scripts/mysql.sh is-installed || lacks+=(mysql57)
unshare --net true 2>/dev/null || lacks+=(namespaces)
unshare --mount mount -t tmpfs tmpfs /tmp 2>/dev/null || lacks+=(mounts)
# Only the executable of the test build can imitate another release.
[ -z "${RUTILE_BIN:-}" ] || [[ $(RUTILE_TEST_RELEASE=99.0.0 "$RUTILE_BIN" --version) = *99.0.0 ]] || lacks+=(imitation)
export RUTILE_TEST_LACKS=${lacks[*]}

# Unit tests and the crates' own integration tests do not start the executable.
if [ -z "${RUTILE_BIN:-}" ] && [[ ! " $* " =~ " "(--lib|--doc|--test\ integration)" " ]]; then
  cargo build "${options[@]}" --workspace --bin rutile
  export RUTILE_BIN=$CARGO_TARGET_DIR/release/rutile
fi

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
export RUTILE_TEST_TIMES=$work/times
status=0
cargo test "${options[@]}" --config "target.'cfg(unix)'.runner = 'scripts/test-runner.py'" "$@" || status=$?

# The runner creates the file unless the tests are only compiled or listed.
if [ -s "$RUTILE_TEST_TIMES" ]; then
  echo "slowest tests, without their waits for the limiter:"
  LC_ALL=C sort -rn "$RUTILE_TEST_TIMES" |
    awk -F '\t' -v count="${SLOWEST_TESTS:-10}" 'NR <= count { printf "%8s s  %s  %s\n", $1, $2, $3 }'
elif [ -e "$RUTILE_TEST_TIMES" ] && [ $status = 0 ]; then
  echo "no test has run: the arguments match no test, or only ignored tests" >&2
  status=1
fi
exit $status
