#!/usr/bin/env bash
# Runs the tests of every module with unsafe code under valgrind, in the test build. Arguments limit the search for
# such modules to some directories or files. Fails on a memory error, a failed test, or a module without tests.
set -euo pipefail
cd "$(dirname "$0")/.."

unsafe_code='^\s*([^/[:space:]].*)?\bunsafe\s*(\{|\(|(fn|impl|extern|trait)\b)'
# Valgrind runs one thread at a time. Without fair scheduling, a thread that spins can starve the others.
runner='scripts/test-runner.py valgrind --quiet --error-exitcode=99 --fair-sched=yes --leak-check=no'
export TEST_TIMEOUT_SECONDS=${TEST_TIMEOUT_SECONDS:-7200}

# Runs the tests that the arguments select, and fails unless there are some.
run_tests() {
  RUST_TEST_THREADS=1 scripts/test.sh --config "target.'cfg(unix)'.runner = '$runner'" "$@"
}

# Runs the unit tests of the module in a file.
run_unit_tests() {
  local package module
  package=$(sed -n '/^name = /{s/.*"\(.*\)"/\1/p;q}' "${1%%/src/*}/Cargo.toml") || return
  module=${1#*/src/}
  module=${module%.rs}
  module=${module%/mod}
  run_tests -p "$package" --lib "${module//\//::}::tests::"
}

check_file() {
  case $1 in
    # RocksDB calls this module for every encrypted file.
    kv/engine/src/encryption.rs) run_tests -p rutile-kv-engine --lib tests::encrypted_files_ ;;
    # This is the allocator of all tests in its executable. The module's own test is too large for valgrind.
    kv/server/tests/integration/many_regions.rs) run_tests -p rutile-kv-server --test integration reads_return_written_values ;;
    # The signal handler has the kernel read the stack, including its undefined parts. Valgrind sends most signals to
    # idle threads, so the test that waits for samples in the unwinder would take too long.
    common/profile/src/cpu.rs)
      VALGRIND_OPTS=--undef-value-errors=no run_tests -p rutile-profile --lib -- cpu::tests:: --skip inside_the_allocator
      ;;
    # Its one declaration is compiled only into the instrumented build. The exemption covers no further code.
    rutile/src/main.rs) [ "$(grep -cE "$unsafe_code" "$1")" = 1 ] ;;
    *) run_unit_tests "$1" ;;
  esac
}

if ! files=$(grep -rlE --include='*.rs' --exclude-dir=target "$unsafe_code" "$@" | sort); then
  echo "found no module with unsafe code" >&2
  exit 1
fi
failed=()
for file in $files; do
  echo "== $file"
  check_file "$file" || failed+=("$file")
done
if [ ${#failed[@]} -gt 0 ]; then
  echo "failed under valgrind: ${failed[*]}" >&2
  echo "if a module has no tests, add one, or name the tests that cover it in $0" >&2
  exit 1
fi
echo "valgrind found no errors"
