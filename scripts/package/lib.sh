# shellcheck shell=bash
# Shared by package.sh and check-dist.sh, which source it in the repository's root. It creates the directory $work, and
# deletes it on exit.
umask 022
PATH=$PATH:/usr/sbin:/sbin
sudo=(); [ "$(id -u)" = 0 ] || sudo=(sudo)
work=$(mktemp -d)
trap '"${sudo[@]}" rm -rf --one-file-system "$work"' EXIT

fail() {
  echo "$*" >&2
  exit 1
}

require() {
  local program
  for program; do
    command -v "$program" >/dev/null || fail "$program is missing: run make setup-dist"
  done
}

require debootstrap dpkg
# shellcheck disable=SC2034
version=$(sed -n '/^\[workspace.package\]/,/^$/s/^version = "\(.*\)"/\1/p' Cargo.toml)
architecture=$(dpkg --print-architecture)
suite=bookworm
base=$HOME/.cache/rutile/debian-$suite-$architecture.tar

# Runs a command as root in a root filesystem. The command's mounts and child processes end with it.
in_root() { # directory command...
  "${sudo[@]}" unshare --mount --pid --fork --kill-child --root="$1" --mount-proc \
    /usr/bin/env -i PATH=/usr/local/bin:/usr/sbin:/usr/bin DEBIAN_FRONTEND=noninteractive "${@:2}"
}

# Prints the address from which this machine's apt fetches a suite.
mirror_of() {
  # shellcheck disable=SC2016 # apt expands it.
  apt-get indextargets --format '$(REPO_URI)' 'Origin: Debian' "Codename: $1" | sed -n 1p | grep . ||
    fail "apt knows no mirror of $1: use Debian 12, and run apt-get update"
}

# Creates $base, a minimal Debian 12 with its security updates, unless it is less than a week old.
prepare_base() {
  [ -z "$(find "$base" -mtime -7 2>/dev/null)" ] || return 0
  local root=$work/bootstrap mirror security_mirror
  mirror=${DEBIAN_MIRROR:-$(mirror_of $suite)}
  security_mirror=${DEBIAN_SECURITY_MIRROR:-$(mirror_of $suite-security)}
  echo "creating a minimal Debian 12 with debootstrap"
  "${sudo[@]}" unshare --mount debootstrap --variant=minbase --include=ca-certificates $suite "$root" "$mirror" \
    >"$work/log" 2>&1 || fail "debootstrap failed: $(tail -n 20 "$work/log")"
  echo "deb $security_mirror $suite-security main" | "${sudo[@]}" tee -a "$root/etc/apt/sources.list" >/dev/null
  "${sudo[@]}" cp /etc/hosts "$root/etc/hosts"
  in_root "$root" sh -c 'apt-get update --error-on=any && apt-get upgrade --yes && apt-get clean &&
    rm -rf /var/lib/apt/lists/* /etc/hosts /etc/hostname /etc/resolv.conf' \
    >"$work/log" 2>&1 || fail "installing the security updates failed: $(tail -n 20 "$work/log")"
  mkdir -p "$(dirname "$base")"
  "${sudo[@]}" tar -C "$root" --numeric-owner -c . >"$base.partial"
  mv "$base.partial" "$base"
}

unpack_base() { # directory
  mkdir "$1"
  "${sudo[@]}" tar -C "$1" --numeric-owner -xf "$base"
}
