#!/usr/bin/env bash
# Packs an executable with its systemd unit, shell completions and documentation, and prints the path of the archive.
#
#   scripts/package.sh EXECUTABLE OUTPUT_DIRECTORY
set -euo pipefail
executable=$1 output=$2 repository=$(dirname "$0")/..
name=$("$executable" --version | tr ' ' -)-$(uname -s | tr '[:upper:]' '[:lower:]')-$(uname -m)
staging=$(mktemp -d)
trap 'rm -rf "$staging"' EXIT

mkdir -p "$staging/$name"/{bin,systemd,completions}
cp "$executable" "$staging/$name/bin/rutile"
cp "$repository/deploy/rutile.service" "$staging/$name/systemd/"
cp -R "$repository"/{README.md,CHANGELOG.md,CONTRIBUTING.md,SECURITY.md,LICENSE*,docs,deploy} "$staging/$name/"
"$executable" completions bash >"$staging/$name/completions/rutile.bash"
"$executable" completions zsh >"$staging/$name/completions/_rutile"
"$executable" completions fish >"$staging/$name/completions/rutile.fish"
tar -C "$staging" --owner=0 --group=0 -cf - "$name" | gzip "-${GZIP_LEVEL:-6}" >"$output/$name.tar.gz"
echo "$output/$name.tar.gz"
