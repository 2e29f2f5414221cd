#!/bin/sh
# Compiler wrapper of the profile-guided build; see pgo-build.sh. Cargo calls it for the workspace's crates only, with
# the rustc command line as arguments. Unlike RUSTFLAGS, it lets both stages share the compiled dependencies.
case " $* " in
  *" --crate-name build_script_build "*) exec "$@" ;;
esac
if [ -n "${PGO_PROFILE:-}" ]; then
  exec "$@" -C profile-use="$PGO_PROFILE"
fi
exec "$@" -C profile-generate --cfg instrumented
