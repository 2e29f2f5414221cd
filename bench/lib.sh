# Helpers sourced by the benchmark scripts: a work directory, servers that stop on exit, free ports, and reporting.
#   RUTILE_BIN=… overrides the binary; the default is the latest release build.
#   RUTILE_PGO_BIN=… names the executable of `make dist`, which the default benchmarks then measure as a second server.
#   MYSQL_PEER=127.0.0.1:port names a disposable MySQL server (root, no password) to use instead of starting one.
#   BENCH_MYSQL=0 skips MySQL, and BENCH_MARIADB=0 skips MariaDB and Galera.
repository=$(realpath "$(dirname "${BASH_SOURCE[0]}")/..")
target=${CARGO_TARGET_DIR:-$HOME/.cache/rutile/target}/release
bin=${RUTILE_BIN:-$target/rutile}
# The name of the Rutile server in the table, and the prefix of its files. `start_builds` changes them.
rutile_name=Rutile rutile_prefix=""
work=$(mktemp -d)
pids=()

# Stops all servers and deletes their data.
stop_servers() {
  for pid in "${pids[@]}"; do kill "$pid" 2>/dev/null || true; done
  for pid in "${pids[@]}"; do wait "$pid" 2>/dev/null || true; done
  pids=()
  rm -rf "${work:?}"/*
}
trap 'stop_servers; rm -rf "$work"' EXIT

# note TEXT: adds a line to the heading of run.sh's table.
note() { echo "$1" | tee -a "${BENCH_RESULTS:-/dev/null}"; }

# report WORKLOAD UNIT SERVER FIGURE: adds a figure to run.sh's table. A unit that ends in /s is a rate, and any other
# a time. An empty figure means that the measurement has failed.
report() { printf '%s\t%s\t%s\t%s\n' "$1" "$2" "$3" "${4:-failed}" | tee -a "${BENCH_RESULTS:-/dev/null}"; }

# elapsed START_NS [COUNT]: prints the milliseconds since START_NS, divided by COUNT.
elapsed() { awk -v ns=$(($(date +%s%N) - $1)) -v count="${2:-1}" 'BEGIN { printf "%.2f", ns / 1e6 / count }'; }

free_port() { python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])'; }

# wait_until WHAT COMMAND…: retries the command until it succeeds, for at most one minute.
wait_until() {
  local what=$1; shift
  for _ in $(seq 600); do "$@" >/dev/null 2>&1 && return; sleep 0.1; done
  echo "$what: not ready after a minute" >&2
  tail -n 5 "$work"/*.log >&2
  exit 1
}

query() { mysql --no-defaults -h127.0.0.1 -P"$1" -uroot -N -e "$2"; }

wait_ready() { wait_until "the server on port $1" query "$1" 'SELECT 1'; }

run_in_background() { # log command…
  local log=$1; shift
  "$@" >"$work/$log.log" 2>&1 &
  pids+=($!)
}

# Starts three PD members and sets pd_addresses.
start_rutile_pd() {
  local n clients=() peers=() list=""
  for n in 1 2 3; do
    clients[n]=127.0.0.1:$(free_port)
    peers[n]=127.0.0.1:$(free_port)
    list+=${list:+,}pd$n=http://${peers[n]}
  done
  pd_addresses=${clients[1]},${clients[2]},${clients[3]}
  for n in 1 2 3; do
    run_in_background "pd$n" "$bin" pd --name "pd$n" --data-dir "$work/pd$n" --client-addr "${clients[n]}" \
      --peer-addr "${peers[n]}" --initial-cluster "$list"
  done
  wait_until "the placement driver" "$bin" ctl --pd "$pd_addresses" tso
}

start_rutile_store() { # number options…
  local n=$1; shift
  run_in_background "kv$n" "$bin" kv --data-dir "$work/kv$n" --addr "127.0.0.1:$(free_port)" \
    --status-addr "127.0.0.1:$(free_port)" --pd "$pd_addresses" "$@"
}

# Starts three PD members and three stores, and sets pd_addresses.
start_rutile_stores() { # store options…
  local n
  start_rutile_pd
  for n in 1 2 3; do start_rutile_store "$n" "$@"; done
  wait_until "three replicas of every region" three_replicas
}

# Starts three `rutile start` nodes. The workload uses only the first.
start_rutile_nodes() {
  local n pd_ports=() sql_ports=()
  for n in 1 2 3; do pd_ports[n]=$(free_port); sql_ports[n]=$(free_port); done
  pd_addresses=127.0.0.1:${pd_ports[1]},127.0.0.1:${pd_ports[2]},127.0.0.1:${pd_ports[3]}
  for n in 1 2 3; do
    run_in_background "${rutile_prefix}node$n" "$bin" start --data-dir "$work/${rutile_prefix}node$n" --join "$pd_addresses" \
      --pd-port "${pd_ports[n]}" --sql-port "${sql_ports[n]}" --kv-port "$(free_port)" --status-port "$(free_port)"
  done
  wait_ready "${sql_ports[1]}"
  wait_until "three replicas of every region" three_replicas
  names+=("$rutile_name"); ports+=("${sql_ports[1]}")
}

three_replicas() {
  python3 - "${pd_addresses%%,*}" <<'END'
import json, sys, urllib.request
regions = json.load(urllib.request.urlopen(f"http://{sys.argv[1]}/pd/api/v1/regions"))["regions"]
sys.exit(not regions or any(len(r["peers"]) != 3 or r.get("pending_peers") for r in regions))
END
}

# Servers started so far, by name and port.
names=(); ports=()

# add_peer NAME PORT: adds a running server, and notes the settings that it reports.
add_peer() {
  local settings
  settings=$(query "$2" "SELECT CONCAT(SUBSTRING_INDEX(VERSION(), '-', 1), ': buffer pool of ', @@innodb_buffer_pool_size DIV 1048576,
    ' MiB, \`innodb_flush_log_at_trx_commit = ', @@innodb_flush_log_at_trx_commit, '\`, ',
    IF(@@log_bin, CONCAT('binary log with \`sync_binlog = ', @@sync_binlog, '\`'), 'no binary log'))")
  note "$1 $settings"
  names+=("$1"); ports+=("$2")
}

start_mysql() {
  local script=$repository/scripts/mysql.sh port
  [ "${BENCH_MYSQL:-1}" = 1 ] || return 0
  [ -z "${MYSQL_PEER:-}" ] || { add_peer MySQL "${MYSQL_PEER##*:}"; return; }
  "$script" is-installed || { echo "SKIPPED: MySQL is not installed" >&2; return; }
  port=$(free_port)
  "$script" initialize "$work/mysql"
  # The script's own settings are for tests, and sync nothing.
  run_in_background mysqld "$script" serve "$work/mysql" "$port" --innodb-flush-log-at-trx-commit=1 --sync-binlog=1 \
    --innodb-doublewrite=ON --innodb-redo-log-capacity=1G --innodb-buffer-pool-size=2G --max-connections=2000
  wait_ready "$port"
  add_peer MySQL "$port"
}

start_rutile() { # options…
  local port; port=$(free_port)
  run_in_background "${rutile_prefix}rutile" "$bin" playground --data-dir "$work/${rutile_prefix}rutile" --sql-port "$port" \
    --pd-port "$(free_port)" --kv-port "$(free_port)" --status-port "$(free_port)" "$@"
  wait_ready "$port"
  names+=("$rutile_name"); ports+=("$port")
}

# start_builds START: calls start_rutile or start_rutile_nodes for each build, and sets rutile_ports. Start the peers afterwards.
# The result cache is switched off, because the peers have none, and benchmarks repeat their queries more than applications do.
start_builds() {
  "$1"
  [ -z "${RUTILE_PGO_BIN:-}" ] || bin=$RUTILE_PGO_BIN rutile_name="Rutile (dist)" rutile_prefix=dist- "$1"
  rutile_ports=("${ports[@]}")
  local port
  for port in "${rutile_ports[@]}"; do query "$port" 'SET GLOBAL rutile_result_cache = OFF'; done
  note "Rutile's result cache is off in sysbench, TPC-C, the hot row and the everyday statements, except in rows that name it"
}

# Galera's state snapshot transfer fails when run as root.
mariadb_user=$(id -un)
[ "$mariadb_user" = root ] && mariadb_user=mysql && chmod 711 "$work"
mariadb_options=(--no-defaults --user="$mariadb_user" --bind-address=127.0.0.1 --innodb-flush-log-at-trx-commit=1
  --innodb-log-file-size=1G --max-connections=2000)

make_mariadb() { # directory
  mkdir "$work/$1"
  [ "$(id -un)" = "$mariadb_user" ] || chown "$mariadb_user" "$work/$1"
  mariadb-install-db --no-defaults --auth-root-authentication-method=normal --user="$mariadb_user" --datadir="$work/$1" \
    >"$work/$1-install.log" 2>&1
}

start_mariadb() { # options…
  [ "${BENCH_MARIADB:-1}" = 1 ] || return 0
  command -v mariadbd >/dev/null || { echo "SKIPPED: MariaDB is not installed" >&2; return; }
  local port; port=$(free_port)
  make_mariadb mariadb
  run_in_background mariadb mariadbd "${mariadb_options[@]}" --datadir="$work/mariadb" --socket="$work/mariadb/sock" \
    --port="$port" --innodb-buffer-pool-size=2G --log-bin="$work/mariadb/binlog" --sync-binlog=1 "$@"
  wait_ready "$port"
  add_peer MariaDB "$port"
}

# Prints the transactions per second in sysbench's output.
transaction_rate() { sed -n 's/.*transactions:.*(\([0-9]*\).* per sec.*/\1/p'; }

# compare_transactions TITLE CASES THREADS: runs sysbench with `measure PORT CASE THREADS` on each server, and reports
# its rate.
compare_transactions() {
  local case t i out
  for case in $2; do
    for t in $3; do
      for i in "${!names[@]}"; do
        out=$(measure "${ports[i]}" "$case" "$t" 2>&1) || { echo "$out" >&2; out=""; }
        report "$1, \`$case\`, $t thread$([ "$t" = 1 ] || echo s)" txn/s "${names[i]}" "$(transaction_rate <<<"$out")"
      done
    done
  done
}

# split_tables PORT DATABASE: gives the rows and the indexes of each table regions of their own, as a large database has.
split_tables() {
  local table
  for table in $(query "$1" "SHOW TABLES FROM $2"); do
    query "$1" "SPLIT TABLE $2.$table BY (0)" >/dev/null
  done
}

# run_on_clusters NAME: runs cluster/NAME.py, which starts its nodes with large/harness.py, and reports its figures.
run_on_clusters() {
  local python=${RUTILE_VENV:-$HOME/.cache/rutile/venv}/bin/python fields
  PYTHONPATH=$repository/bench/large "$python" -B "$repository/bench/cluster/$1.py" "$bin" "$work" |
    while IFS=$'\t' read -ra fields; do report "${fields[@]}"; done
}
