# Helpers sourced by the benchmark scripts: a work directory, servers that stop on exit, and free ports.
#   RUTILE_BIN=… overrides the binary; the default is the latest release build.
#   BENCH_MARIADB=0 skips MariaDB and Galera.
target=${CARGO_TARGET_DIR:-$HOME/.cache/rutile/target}/release
bin=${RUTILE_BIN:-$target/rutile}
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
    run_in_background "node$n" "$bin" start --data-dir "$work/node$n" --join "$pd_addresses" --pd-port "${pd_ports[n]}" \
      --sql-port "${sql_ports[n]}" --kv-port "$(free_port)" --status-port "$(free_port)"
  done
  wait_ready "${sql_ports[1]}"
  wait_until "three replicas of every region" three_replicas
  names+=(rutile); ports+=("${sql_ports[1]}")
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

# Adds the external MySQL server, if one is configured.
add_mysql() {
  if [ -n "${MYSQL_PEER:-}" ]; then
    names+=(mysql); ports+=("${MYSQL_PEER##*:}")
  else
    echo "SKIPPED: MySQL (set MYSQL_PEER=host:port)" >&2
  fi
}

start_rutile() {
  local port; port=$(free_port)
  run_in_background rutile "$bin" playground --data-dir "$work/rutile" --sql-port "$port" --pd-port "$(free_port)" \
    --kv-port "$(free_port)" --status-port "$(free_port)"
  wait_ready "$port"
  names+=(rutile); ports+=("$port")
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
  names+=(mariadb); ports+=("$port")
}

# compare_transactions CASES THREADS: runs `measure PORT CASE THREADS` on each server and prints a table of
# sysbench transactions per second.
compare_transactions() {
  local header rule name case t i line own best out tps ratio
  header="| case | threads |"; rule="|---|---|"
  for name in "${names[@]}"; do header+=" $name |"; rule+="---|"; done
  echo "$header ratio to the fastest other server |"
  echo "$rule---|"
  for case in $1; do
    for t in $2; do
      line="| $case | $t |" own="" best=0
      for i in "${!names[@]}"; do
        out=$(measure "${ports[$i]}" "$case" "$t" 2>&1) || { echo "$out" >&2; out="transactions: 0 (0 per sec.)"; }
        tps=$(sed -n 's/.*transactions:.*(\([0-9.]*\) per sec.*/\1/p' <<<"$out")
        [ "${names[$i]}" = rutile ] && own=$tps || best=$(awk -v a="$best" -v b="$tps" 'BEGIN { print (b > a) ? b : a }')
        line+=" $tps |"
      done
      ratio=$(awk -v a="$own" -v b="$best" 'BEGIN { if (b > 0) printf "%.2f", a / b; else print "-" }')
      echo "$line $ratio |"
    done
  done
}
