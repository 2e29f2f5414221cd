#!/bin/sh
# Compiler wrapper of the test build; see test.sh. Cargo calls it for the workspace's crates only, with the
# rustc command line as arguments. A profile cannot express these settings without recompiling the dependencies.
#
# Libraries are optimized lightly, so that the servers are fast enough for tests with timeouts. Test code is not
# optimized, except for the store's unit tests, which include the cluster simulation.
case " $* " in
  *" --crate-name rutile_kv_"*) level=1 ;;
  *" --test "* | *" --crate-name build_script_build "*) level=0 ;;
  *" --crate-name rutile_console "* | *" --crate-name rutile_slt "* | *" --crate-name rutile_tests "*) level=0 ;;
  *) level=1 ;;
esac
# Small codegen units shorten incremental builds, but each one repeats the inline functions that it uses.
case " $* " in
  *" incremental="*) units=256 ;;
  *) units=8 ;;
esac
# `test_build` lets the executable imitate a later release; see proto/src/release.rs. It also compiles the
# simulator's hooks into the store; see kv/engine/src/unit_tests.rs.
exec "$@" --cfg test_build -C opt-level=$level -C lto=off -C debuginfo=0 -C codegen-units=$units
