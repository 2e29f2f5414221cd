#!/usr/bin/env bash
# Runs sysbench on the Rutile playground, MariaDB and MySQL, and reports transactions per second. BENCH_NODES=3 compares
# three `rutile start` nodes with three MariaDB Galera nodes, by default in fewer cases and with 10,000 rows.
# The cases of BENCH_SPLIT_CASES then run again, with separate regions for the rows and the index of each table.
#   BENCH_SPLIT_CASES="read_write write_only"  BENCH_SECONDS=20  BENCH_THREADS="1 16"  BENCH_CASES="…"  BENCH_TABLES=4  BENCH_ROWS=100000
set -euo pipefail
# shellcheck source=bench/lib.sh
source "$(dirname "$0")/lib.sh"
seconds=${BENCH_SECONDS:-20}
tables=${BENCH_TABLES:-4}
nodes=${BENCH_NODES:-1}
case $nodes in
  1) title=sysbench rows=100000
    cases="point_select read_only read_write write_only update_index update_non_index insert delete" ;;
  3) title="sysbench on three nodes" rows=10000 cases="point_select read_write write_only insert" ;;
  *) echo "BENCH_NODES must be 1 or 3" >&2; exit 2 ;;
esac
rows=${BENCH_ROWS:-$rows}

galera_size() { [ "$(query "$1" "SHOW STATUS LIKE 'wsrep_cluster_size'" | cut -f2)" = "$2" ]; }

# Starts three nodes. The workload uses only the first.
start_galera() {
  local library=/usr/lib/galera/libgalera_smm.so n port first group list="" groups=()
  [ "${BENCH_MARIADB:-1}" = 1 ] || return 0
  [ -e "$library" ] || { echo "SKIPPED: Galera is not installed" >&2; return; }
  for n in 1 2 3; do groups[n]=$(free_port); list+=${list:+,}127.0.0.1:${groups[n]}; done
  for n in 1 2 3; do
    port=$(free_port)
    make_mariadb "galera$n"
    group=gcomm://$list
    [ "$n" = 1 ] && first=$port && group=gcomm://
    run_in_background "galera$n" mariadbd "${mariadb_options[@]}" --datadir="$work/galera$n" --socket="$work/galera$n/sock" \
      --port="$port" --innodb-buffer-pool-size=1G --binlog-format=ROW --innodb-autoinc-lock-mode=2 --wsrep-on=ON \
      --wsrep-provider="$library" --wsrep-cluster-name=bench --wsrep-cluster-address="$group" --wsrep-sst-method=rsync \
      --wsrep-node-name="n$n" --wsrep-node-address="127.0.0.1:${groups[n]}" \
      --wsrep-sst-receive-address="127.0.0.1:$(free_port)" \
      --wsrep-provider-options="gmcast.listen_addr=tcp://127.0.0.1:${groups[n]};ist.recv_addr=127.0.0.1:$(free_port)"
    wait_ready "$port"
    wait_until "Galera with $n nodes" galera_size "$first" "$n"
  done
  add_peer "MariaDB Galera" "$first"
}

sb() { # port case threads command
  sysbench "oltp_$2" --db-driver=mysql --mysql-host=127.0.0.1 --mysql-user=root --mysql-port="$1" --mysql-db=sbtest \
    --mysql-ssl=off --tables="$tables" --table-size="$rows" --threads="$3" --time="$seconds" --report-interval=0 "$4"
}

measure() { sb "$@" run; }

prepare() { # port
  query "$1" 'DROP DATABASE IF EXISTS sbtest; CREATE DATABASE sbtest'
  sb "$1" read_write 4 prepare >/dev/null
}

if [ "$nodes" = 1 ]; then
  start_builds start_rutile; start_mariadb; start_mysql
else
  start_builds start_rutile_nodes; start_galera
fi
for port in "${ports[@]}"; do prepare "$port"; done
# Gives Rutile's leaders time to move to the node that is used. They spread again after an idle minute, so the turns of
# the other servers together must be shorter than that.
if [ "$nodes" = 3 ]; then
  for port in "${rutile_ports[@]}"; do seconds=30 measure "$port" read_write 4 >/dev/null; done
fi

note "$title: $tables tables of $rows rows, $seconds s per figure"
compare_transactions "$title" "${BENCH_CASES:-$cases}" "${BENCH_THREADS:-1 16}"
for port in "${rutile_ports[@]}"; do
  split_tables "$port" sbtest
  # The leaders return to the node that is used.
  [ "$nodes" = 1 ] || seconds=10 measure "$port" read_write 4 >/dev/null
done
compare_transactions "$title, split" "${BENCH_SPLIT_CASES-read_write write_only}" "${BENCH_THREADS:-1 16}"
