#!/usr/bin/env bash
# Prints the path of an llvm-profdata that reads the profiles of rustc's version of LLVM. If there is none, it installs
# rustup's llvm-tools component, or else conda-forge's llvm-tools with micromamba, mamba or conda.
set -euo pipefail
cd "$(dirname "$0")/.."
version=$(rustc -vV | sed -n 's/^LLVM version: //p')
prefix=$HOME/.cache/rutile/llvm-tools-$version

# The format of raw profiles changes between major versions.
find_installed() {
  local path
  for path in "$(dirname "$(rustc --print target-libdir)")/bin/llvm-profdata" "$prefix/bin/llvm-profdata"; do
    [[ $("$path" merge --version 2>/dev/null) == *"LLVM version ${version%%.*}."* ]] && echo "$path" && return
  done
  return 1
}

install_from_conda_forge() {
  local conda
  conda=$(command -v micromamba mamba conda | head -n 1) || true
  [ -n "$conda" ] || return 1
  echo "installing llvm-tools $version from conda-forge" >&2
  rm -rf "$prefix"
  "$conda" create --quiet --yes --prefix "$prefix" --override-channels --channel conda-forge "llvm-tools=$version" >/dev/null
}

find_installed && exit
command -v rustup >/dev/null && rustup component add llvm-tools >&2 && find_installed && exit
install_from_conda_forge && find_installed && exit
echo "no llvm-profdata for LLVM $version: the profile-guided build needs rustup, micromamba, mamba or conda to install it" >&2
exit 1
