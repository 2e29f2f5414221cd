#!/usr/bin/env bash
# Runs benchmarks, and prints their figures as one Markdown table.
#
#   run.sh             the default set, which takes about 80 minutes; BENCH_SECONDS=2 gives a first impression in ten
#   run.sh NAME...     the named benchmarks
#   run.sh --publish   copies the table of the last run into docs/benchmarks.md
#
# Each benchmark's script lists its options in its header, and lib.sh lists the common ones.
set -euo pipefail
here=$(dirname "$0")
# Instruction counts add nothing to the table, so a run of them alone keeps the table of the last run.
[ "$*" != instructions ] || exec "$here/instructions.sh"
# shellcheck source=bench/lib.sh
source "$here/lib.sh"
default=(sysbench sysbench-cluster tpcc hot-row everyday)
all=("${default[@]}" features programs fulltext spatial ddl clone encryption raw tpch tpcds vector migrate binlog rows operating large round-trips cluster-cost region-size proxy instructions)
table=$(dirname "$target")/bench.md

if [ "${1:-}" = --publish ]; then
  page=$repository/docs/benchmarks.md begin='^<!-- begin results' end='^<!-- end results'
  [ -s "$table" ] || { echo "there is no table in $table: run the benchmarks first" >&2; exit 1; }
  [ "$(grep -c -e "$begin" -e "$end" "$page")" = 2 ] || { echo "$page lacks its markers" >&2; exit 1; }
  { sed "/$begin/q" "$page"; echo; cat "$table"; echo; sed -n "/$end/,\$p" "$page"; } >"$work/page"
  cp "$work/page" "$page"
  exit
fi

for name in "$@"; do
  [[ " ${all[*]} " == *" $name "* ]] || { echo "unknown benchmark $name; choose from: ${all[*]}" >&2; exit 2; }
done

export BENCH_RESULTS=$work/results
version=$("$bin" --version | cut -d' ' -f2)
commit=$(git -C "$repository" rev-parse --short HEAD)
git -C "$repository" diff --quiet HEAD -- ':!*.md' || commit+=" with uncommitted changes"
case $bin in
  "$target/rutile") build="the ordinary build" ;;
  */dist/rutile) build="the profile-guided build of \`make dist\`" ;;
  *) build="the executable in \`RUTILE_BIN\`" ;;
esac
cpu=$(lscpu | sed -n 's/^Model name: *//p' | head -n 1)
memory=$(awk '/^MemTotal/ { printf "%.0f", $2 / 1048576 }' /proc/meminfo)
note "Rutile $version, commit $commit, $build, default settings, on $(date -u +%F)"
if [ -n "${RUTILE_PGO_BIN:-}" ]; then
  pgo_version=$("$RUTILE_PGO_BIN" --version | cut -d' ' -f2)
  note "Rutile (dist) $pgo_version: the profile-guided build of \`make dist\`, default settings"
fi
note "Machine: $(nproc) cores of $cpu, $memory GiB of memory, $(df --output=fstype "$work" | tail -n 1), $(uname -sr)"

status=0
for name in "${@:-${default[@]}}"; do
  echo "== $name"
  case $name in
    sysbench-cluster) BENCH_NODES=3 "$here/sysbench.sh" ;;
    *) "$here/$name.sh" ;;
  esac || { note "**The benchmark \`$name\` failed.**"; status=1; }
done

echo "== $table, after $((SECONDS / 60)) minutes"
mkdir -p "$(dirname "$table")"
python3 "$here/table.py" <"$BENCH_RESULTS" | tee "$table"
exit $status
