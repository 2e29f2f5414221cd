#!/usr/bin/env bash
# Measures `rutile proxy` beside HAProxy, in front of a playground: the CPU time of a point select, the cost of a commit
# and of a hot row, and the memory of an idle connection. Prints medians; the candidates take turns in each round.
#   BENCH_SECONDS=7  BENCH_ROUNDS=3  BENCH_CONNECTIONS=5000
set -euo pipefail
here=$(dirname "$0")
# shellcheck source=bench/lib.sh
source "$here/lib.sh"
seconds=${BENCH_SECONDS:-7}
rounds=${BENCH_ROUNDS:-3}
connections=${BENCH_CONNECTIONS:-5000}
ulimit -n "$(ulimit -Hn)"

start_rutile
server=${ports[0]}
declare -A port pid
port=([direct]=$server [haproxy]=$(free_port) [proxy]=$(free_port))
port[no-permits]=${port[proxy]}
cat >"$work/haproxy.cfg" <<END
global
  maxconn 1000
listen mysql
  mode tcp
  timeout connect 5s
  timeout client 1h
  timeout server 1h
  bind 127.0.0.1:${port[haproxy]}
  server node 127.0.0.1:$server
END
run_in_background haproxy haproxy -db -f "$work/haproxy.cfg"
pid[haproxy]=$!
run_in_background proxy "$bin" proxy --nodes "127.0.0.1:$server" --addr "127.0.0.1:${port[proxy]}"
pid[proxy]=$!
wait_ready "${port[haproxy]}"
wait_ready "${port[proxy]}"
query "$server" "SET GLOBAL max_connections = $((connections + 100)); CREATE DATABASE sbtest;
  CREATE TABLE sbtest.counter (id INT PRIMARY KEY, n BIGINT NOT NULL); INSERT INTO sbtest.counter VALUES (1, 0)"

load() { # way arguments…
  local way=$1; shift
  query "$server" "SET GLOBAL rutile_proxy_permits = $([ "$way" = no-permits ] && echo OFF || echo ON)"
  sysbench --mysql-host=127.0.0.1 --mysql-port="${port[$way]}" --mysql-user=root --mysql-ssl=off --time="$seconds" "$@"
}
transactions() { sed -n 's/.*transactions: *\([0-9]*\).*/\1/p'; }
cpu_ns() { awk '{ sum += $1 } END { printf "%.0f", sum }' /proc/"$1"/task/*/schedstat; }
record() { echo "$3" >>"$work/figure.$1.$2"; }
median() { sort -g "$work/figure.$1.$2" | awk '{ all[NR] = $1 } END { printf "%.1f", all[int((NR + 1) / 2)] }'; }

load direct oltp_point_select --table-size=10000 prepare >/dev/null
for _ in $(seq "$rounds"); do
  for way in haproxy proxy; do
    for threads in 1 16; do
      before=$(cpu_ns "${pid[$way]}")
      count=$(load $way oltp_point_select --table-size=10000 --threads=$threads run | transactions)
      record "cpu$threads" $way "$((($(cpu_ns "${pid[$way]}") - before) / count))e-3"
    done
  done
  for way in direct haproxy proxy no-permits; do
    record commit $way $((seconds * 1000000 / $(load $way "$here/hot-row.lua" --threads=1 run | transactions)))
    record hot $way $(($(load $way "$here/hot-row.lua" --threads=64 run | transactions) / seconds))
  done
done

for threads in 1 16; do
  echo "CPU time of a point select with $threads clients, µs: HAProxy $(median "cpu$threads" haproxy), proxy $(median "cpu$threads" proxy)"
done
for way in direct haproxy proxy no-permits; do
  echo "$way: an autocommit UPDATE takes $(median commit $way) µs; 64 clients update one row $(median hot $way) times per second"
done

python3 - "${port[proxy]}" "${pid[proxy]}" "$connections" <<'END'
import socket, struct, sys

port, pid, count = map(int, sys.argv[1:])


def resident_kib():
    return next(int(line.split()[1]) for line in open(f"/proc/{pid}/status") if line.startswith("VmRSS"))


def exchange(stream, sequence, payload):
    stream.sendall(struct.pack("<I", len(payload) | sequence << 24) + payload)
    reply = stream.recv(4096)
    assert reply[4] == 0, reply


before, streams = resident_kib(), []
for _ in range(count):
    stream = socket.create_connection(("127.0.0.1", port))
    stream.recv(4096)
    # CLIENT_PROTOCOL_41, CLIENT_SECURE_CONNECTION and CLIENT_PLUGIN_AUTH, as root without a password.
    exchange(stream, 1, struct.pack("<IIB23x", 0x88200, 1 << 24, 255) + b"root\0\0caching_sha2_password\0")
    exchange(stream, 0, b"\x03SET NAMES utf8mb4, @a = 1")
    streams.append(stream)
print(f"Memory of each of {count} idle connections, KiB: {(resident_kib() - before) / count:.1f}")
END
