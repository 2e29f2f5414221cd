#!/usr/bin/env bash
# Installs and runs the files that package.sh has written, each in a fresh Debian 12 from debootstrap.
#
#   scripts/check-dist.sh DIRECTORY [CHECK...]      the checks are archive, debian_package and image; by default all
#
# No container engine is needed. It uses sudo unless it runs as root. Each check has its own network, mounts and processes.
set -euo pipefail
[ $# -ge 1 ] || { sed -n '2,6s/^# \?//p' "$0" >&2; exit 2; }
packages=$(realpath "$1")
checks=("${@:2}")
[ $# -gt 1 ] || checks=(archive debian_package image)
cd "$(dirname "$0")/.."
# shellcheck source=scripts/package/lib.sh
source scripts/package/lib.sh
require ip lintian mysql readelf skopeo systemd-nspawn umoci
name=rutile-$version-linux-$(uname -m)
deb=$packages/rutile_${version}_$architecture.deb

expect() { # description expected actual
  [ "$2" = "$3" ] || fail "$1: expected '$2', but found '$3'"
  echo "  ok: $1"
}

wait_until() { # description command...
  local deadline=$((SECONDS + 300))
  until "${@:2}" >"$work/attempt" 2>&1; do
    [ $SECONDS -lt $deadline ] || fail "timed out waiting until $1: $(cat "$work/attempt")"
    sleep 0.5
  done
}

sql() { mysql --no-defaults -h 127.0.0.1 -P 4000 -u root --skip-column-names -e "$1"; }

write_row() {
  wait_until "the server accepts connections" sql "DO 1"
  sql "CREATE DATABASE shop; CREATE TABLE shop.item (name VARCHAR(40) PRIMARY KEY); INSERT INTO shop.item VALUES ('tea')"
}

expect_row() { # description
  wait_until "the server accepts connections" sql "DO 1"
  expect "$1" tea "$(sql "SELECT name FROM shop.item")"
}

check_archive() {
  local root=$work/archive link
  unpack_base "$root"
  tar -C "$root/opt" -xf "$packages/$name.tar.gz"
  grep -oP '\]\(\K[^):#]+(?=[)#])' "$root/opt/$name/README.md" | while read -r link; do
    [ -e "$root/opt/$name/$link" ] || fail "the archive lacks $link, to which its README links"
  done
  in_root "$root" "/opt/$name/bin/rutile" playground --data-dir /tmp/data >"$work/server.log" 2>&1 &
  write_row
  expect_row "the executable runs where it was unpacked"
  expect "it has a symbol table, but no debug information" .symtab \
    "$(readelf --wide --section-headers "$root/opt/$name/bin/rutile" | grep -oE '\.(symtab|debug_info)\b')"

  # As in docs/start/install.md.
  in_root "$root" sh -c "cd /opt/$name && cp -R --remove-destination bin lib share /usr/local"
  expect "it runs from /usr/local" "rutile $version" "$(in_root "$root" rutile --version)"
  # shellcheck disable=SC2016
  expect "bash completes a flag" --join "$(in_root "$root" bash -c 'source /usr/local/share/bash-completion/completions/rutile
    COMP_WORDS=(rutile start --jo) COMP_CWORD=2; _rutile rutile --jo start; echo $COMPREPLY')"
}

# This needs the network, so it runs before the check.
prepare_debian_package() {
  unpack_base "$work/machine"
  "${sudo[@]}" cp -L /etc/{hosts,resolv.conf} "$work/machine/etc"
  in_root "$work/machine" sh -c 'apt-get update && apt-get install --yes --no-install-recommends systemd' >"$work/log" 2>&1 ||
    fail "installing systemd failed: $(tail -n 20 "$work/log")"
}

machine() { nsenter --all --root --wd --target "$(cat "$work/init")" env -i PATH=/usr/sbin:/usr/bin "$@"; }
node_property() { machine systemctl show --value --property "$1" rutile; }
apt_get() { machine apt-get --yes "$@" >"$work/log" 2>&1 </dev/null || fail "apt-get $* failed: $(tail -n 20 "$work/log")"; }

# Starts systemd in $work/machine. It sees only the control group that was created for this check.
boot() {
  # shellcheck disable=SC2016
  unshare --cgroup --mount sh -c 'umount -R /sys/fs/cgroup; mount -t cgroup2 none /sys/fs/cgroup && mount -t tmpfs none /run &&
    exec systemd-nspawn --quiet --boot --register=no --keep-unit --console=passive --directory "$1"' sh "$work/machine" &
  local nspawn=$!
  wait_until "systemd runs" sh -c "pgrep --parent $nspawn --exact systemd >$work/init"
  wait_until "systemd has started" machine systemctl is-active multi-user.target
}

check_debian_package() {
  local root=$work/machine certs=$work/machine/etc/rutile/certs process
  lintian --fail-on error,warning "$deb"
  echo "  ok: lintian"

  # The next release, with a change in its configuration file.
  cp "$deb" "$root/root/this.deb"
  dpkg-deb --raw-extract "$deb" "$work/next"
  sed -i 's/^Version: .*/&+next/' "$work/next/DEBIAN/control"
  echo "# A new comment." >>"$work/next/etc/rutile/rutile.toml"
  dpkg-deb -Znone --build "$work/next" "$root/root/next.deb" >/dev/null

  boot
  trap '[ $? = 0 ] || machine journalctl --unit rutile --lines 20 --no-pager >&2' EXIT
  apt_get install /root/this.deb
  expect "installing does not start the node" inactive "$(node_property ActiveState)"
  expect "the unit is valid" "" "$(machine systemd-analyze verify --man=no rutile.service 2>&1)"
  machine test -s /usr/share/man/man1/rutile-start.1.gz || fail "the package lacks the manual page that the unit names"

  # As in docs/start/install.md, for a cluster of one node.
  machine sh -ec 'cd /root; rutile cert ca; rutile cert node node1 127.0.0.1
    cp -R node1 /etc/rutile/certs; chown -R rutile: /etc/rutile/certs
    echo RUTILE_ROOT_PASSWORD=secret >>/etc/rutile/environment
    sed -i "s/^#status-port.*/status-port = 10999/" /etc/rutile/rutile.toml
    systemctl enable --now rutile' >"$work/log" 2>&1 || fail "configuring the node failed: $(cat "$work/log")"
  export MYSQL_PWD=secret
  write_row
  process=$(node_property MainPID)
  expect "the node runs as its user" rutile "$(machine stat -c %U "/proc/$process")"
  expect "its system calls are filtered" 2 "$(machine sed -n 's/^Seccomp:\t//p' "/proc/$process/status")"
  expect "its data is private" "700 rutile" "$(machine stat -c '%a %U' /var/lib/rutile)"
  wait_until "the node is ready on the configured port" curl -fsS --cacert "$certs/ca.crt" https://127.0.0.1:10999/ready
  curl -fsS --cacert "$certs/ca.crt" --cert "$certs/tls.crt" --key "$certs/tls.key" \
    "https://127.0.0.1:10999/debug/pprof/profile?seconds=1" | gzip --test
  echo "  ok: the unit allows a CPU profile"

  apt_get install -o Dpkg::Options::=--force-confold /root/next.deb
  expect "the upgrade is installed" "$version+next" "$(machine dpkg-query --show --showformat "\${Version}" rutile)"
  expect "upgrading leaves the node running" "$process" "$(node_property MainPID)"
  expect "upgrading keeps the configuration" 1 "$(grep -c 10999 "$root/etc/rutile/rutile.toml")"
  machine systemctl stop rutile
  expect "the node stops cleanly" success "$(node_property Result)"
  machine systemctl start rutile
  expect_row "the upgraded node has the data"

  apt_get remove rutile
  expect "removing stops the node" "" "$(pgrep --exact rutile)"
  apt_get purge rutile
  expect "purging keeps only the certificates in /etc/rutile" certs "$(ls "$root/etc/rutile")"
  apt_get install /root/this.deb
  machine sh -c 'echo RUTILE_CERTS= >>/etc/rutile/environment; systemctl start rutile'
  expect_row "the data has survived the purge, and a node runs without certificates"
}

# Runs the image's entry point with its user, environment and directory, on a read-only root with a volume.
start_container() {
  local settings user group directory
  mapfile -d '' settings < <(python3 -c 'import json, sys
process = json.load(sys.stdin)["process"]
user = process["user"]
print(user["uid"], user["gid"], process["cwd"], *process["env"], *process["args"], sep="\0", end="\0")' <"$work/bundle/config.json")
  user=${settings[0]} group=${settings[1]} directory=${settings[2]}
  unshare --mount --pid --fork --root="$work/bundle/rootfs" --mount-proc --wd="$directory" --setgid "$group" --setuid "$user" \
    /usr/bin/env -i RUTILE_ROOT_PASSWORD=secret "${settings[@]:3}" >"$work/server.log" 2>&1 &
  container=$!
}

check_image() {
  local root=$work/bundle/rootfs container process status=0
  gzip -dc "$packages/$name-image.tar.gz" >"$work/image.tar"
  skopeo copy --quiet "docker-archive:$work/image.tar:rutile:$version" "oci:$work/layout:rutile"
  umoci unpack --image "$work/layout:rutile" "$work/bundle"
  cp -a "$root/var/lib/rutile" "$work/volume"
  mount --bind -o ro "$root" "$root"
  mount --bind "$work/volume" "$root/var/lib/rutile"
  mount --rbind /dev "$root/dev"

  export MYSQL_PWD=secret
  start_container
  write_row
  process=$(pgrep --parent "$container")
  expect "rutile is the first process, and has the image's user" "rutile 999 999" \
    "$(ps -o comm=,uid=,gid= "$process" | xargs)"
  in_root "$root" curl -fsS http://127.0.0.1:10780/ready >/dev/null
  echo "  ok: the health check of docker-compose.yml"
  touch "$work/volume/tmp/left-behind"
  kill -TERM "$process"
  wait "$container" || status=$?
  expect "SIGTERM stops it cleanly" 0 $status

  start_container
  expect_row "the volume has the data after a restart"
  expect "a start removes temporary files" "" "$(find "$work/volume/tmp" -name left-behind)"
}

# Runs a check as root in new namespaces, so that its servers and mounts end with it. It also gets a control group, which
# systemd needs, and which is deleted afterwards.
run_isolated() {
  local group status=0
  group=$(findmnt --noheadings --first-only --types cgroup2 --output TARGET)$(sed -n 's/^0:://p' /proc/self/cgroup)/rutile-check-$$
  {
    echo "set -euo pipefail; sudo=()"
    declare -p PATH work packages version name deb base
    declare -f
    echo "ip link set lo up; $1"
  } >"$work/check.sh"
  "${sudo[@]}" mkdir "$group"
  # shellcheck disable=SC2016
  "${sudo[@]}" sh -c 'echo 0 >"$1/cgroup.procs" && exec unshare --net --mount --pid --fork --kill-child --mount-proc bash "$2"' \
    sh "$group" "$work/check.sh" || status=$?
  "${sudo[@]}" find "$group" -depth -type d -delete
  [ $status = 0 ] || fail "$1 has failed. $(tail -n 20 "$work/server.log" 2>/dev/null)"
  "${sudo[@]}" rm -f "$work/server.log"
}

(cd "$packages" && sha256sum --check --strict SHA256SUMS)
prepare_base
for check in "${checks[@]}"; do
  declare -F "check_$check" >/dev/null || fail "there is no check named $check"
  echo "== $check"
  [ "$check" != debian_package ] || prepare_debian_package
  run_isolated "check_$check"
done
echo "all checks have passed"
