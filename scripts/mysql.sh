#!/usr/bin/env bash
# Installs and runs the real MySQL server that tests compare with. It accepts root without a password on 127.0.0.1.
#
#   mysql.sh install                      from conda-forge, if micromamba, mamba or conda is present
#   mysql.sh is-installed
#   mysql.sh initialize DIR               creates a data directory
#   mysql.sh serve DIR PORT [OPTION...]   runs a server in the foreground
#   mysql.sh with COMMAND...              runs a command with MYSQL_PEER set, to a temporary server unless it already is
#
# With RUTILE_MYSQL_VERSION=5.7.20, they use that release instead, as a source for `rutile migrate`.
set -euo pipefail
# This release has VECTOR columns, and still has the foreign keys and hash functions of 8.4.
version=${RUTILE_MYSQL_VERSION:-9.5}
prefix=$HOME/.cache/rutile/mysql-$version
case $version in
  5.*) packages=(mysql="$version") options=(--log-bin=binlog --server-id=1 --lc-messages-dir="$prefix/share/mysql") ;;
  *) packages=(mysql-{server,client}="$version") options=(--mysqlx=OFF --explain-format=TRADITIONAL) ;;
esac
mysqld=("$prefix/bin/mysqld" --no-defaults --user="$(id -un)" --loose-innodb-redo-log-capacity=32M --innodb-doublewrite=OFF
  --innodb-flush-log-at-trx-commit=0 --innodb-use-native-aio=OFF)

case ${1:-} in
  is-installed) [ -e "$prefix/installed" ] ;;
  install)
    "$0" is-installed && exit
    conda=$(command -v micromamba mamba conda | head -n 1) || true
    rm -rf "$prefix"
    if [ -n "$conda" ] &&
      "$conda" create --quiet --yes --prefix "$prefix" --override-channels --channel conda-forge "${packages[@]}" >/dev/null &&
      "$prefix/bin/mysqld" --version; then
      touch "$prefix/installed"
    else
      echo "no MySQL $version (it needs micromamba, mamba or conda): the tests that use it are ignored"
    fi
    ;;
  initialize)
    # A starting server deletes all temporary tables in its tmpdir, even those of other servers.
    mkdir -p "$2.tmp"
    "${mysqld[@]}" --initialize-insecure --datadir="$2" --tmpdir="$2.tmp" --log-error="$2.log" || { cat "$2.log" >&2; exit 1; }
    ;;
  serve)
    mkdir -p "$2.tmp"
    exec "${mysqld[@]}" --datadir="$2" --tmpdir="$2.tmp" --log-error="$2.log" --socket="$2.sock" --bind-address=127.0.0.1 \
      --port="$3" --sync-binlog=0 --local-infile --secure-file-priv= --log-bin-trust-function-creators \
      "${options[@]}" "${@:4}"
    ;;
  with)
    [ -z "${MYSQL_PEER:-}" ] || exec "${@:2}"
    "$0" is-installed || { echo "run make setup, or name a disposable MySQL server with MYSQL_PEER=host:port" >&2; exit 2; }
    work=$(mktemp -d)
    port=$(python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])')
    "$0" initialize "$work/data"
    "$0" serve "$work/data" "$port" --skip-log-bin &
    server=$!
    trap 'kill -KILL $server; wait $server 2>/dev/null || true; rm -rf "$work"' EXIT
    client=(mysql --no-defaults -h127.0.0.1 -P"$port" -uroot)
    until "${client[@]}" -e 'DO 1' 2>/dev/null; do
      kill -0 $server || { cat "$work/data.log" >&2; exit 1; }
      sleep 0.2
    done
    "$prefix/bin/mysql_tzinfo_to_sql" /usr/share/zoneinfo 2>/dev/null | "${client[@]}" mysql
    MYSQL_PEER=127.0.0.1:$port "${@:2}"
    ;;
  *) sed -n '2,10s/^# \?//p' "$0" >&2; exit 2 ;;
esac
