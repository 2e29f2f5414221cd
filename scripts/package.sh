#!/usr/bin/env bash
# Packs an executable without compiling: as an archive, a Debian package and a container image, beside the Helm chart, a
# software bill of materials, the licences of the dependencies, and checksums. docs/start/install.md describes the files.
#
#   scripts/package.sh EXECUTABLE OUTPUT_DIRECTORY
#
# It runs on Debian 12 with the tools of `make setup-dist`, and uses sudo unless it runs as root. Options:
#
#   COMPRESSION_LEVEL                        from 1 (fastest) to 9; the default is 6
#   PACKAGE_MAINTAINER                       "Name <address>" for the Debian package
#   DEBIAN_MIRROR, DEBIAN_SECURITY_MIRROR    for debootstrap; by default those that apt uses on this machine
set -euo pipefail
[ $# = 2 ] || { sed -n '2,11s/^# \?//p' "$0" >&2; exit 2; }
executable=$(realpath -m "$1") output=$(realpath -m "$2")
cd "$(dirname "$0")/.."
# shellcheck source=scripts/package/lib.sh
source scripts/package/lib.sh
require buildah cargo dpkg-shlibdeps helm patchelf python3 readelf strip

level=${COMPRESSION_LEVEL:-6}
maintainer=${PACKAGE_MAINTAINER:-The Rutile developers <maintainers@rutile.invalid>}
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct 2>/dev/null || date +%s)}
export SOURCE_DATE_EPOCH
name=rutile-$version-linux-$(uname -m)
# The files that all formats share, as they are installed below /usr or /usr/local.
prefix=$work/prefix
results=$work/results

check_executable() {
  [ -x "$executable" ] ||
    fail "$executable does not exist: run make dist, or name another executable with make package EXECUTABLE=path"
  [[ $(readelf --wide --section-headers "$executable") != *__llvm_prf_* ]] ||
    fail "$executable is the instrumented executable of an unfinished build: run make dist again"
  local found
  found=$("$executable" --version)
  # The documentation and the list of dependencies come from the repository.
  [ "$found" = "rutile $version" ] || fail "$executable is $found, but the repository is at $version"
}

starts_on_clean_debian() {
  "${sudo[@]}" cp -R "$prefix/." "$work/clean/usr/local"
  in_root "$work/clean" LD_BIND_NOW=1 rutile --version >"$work/log" 2>&1
}

# The executable of `make build` loads a prebuilt RocksDB, and may need a newer C++ library than Debian's. Copies all
# libraries that it loads, except for the C library, and lists their origins in $work/libraries.
bundle_libraries() {
  local soname path
  mkdir -p "$prefix/lib/rutile"
  while read -r soname _ path _; do
    case $soname in libc.so.* | libm.so.* | libdl.so.* | libpthread.so.* | librt.so.* | *ld-linux*) continue ;; esac
    echo "bundling $path"
    install -m 644 "$path" "$prefix/lib/rutile/$soname"
    # shellcheck disable=SC2016 # The loader expands it.
    patchelf --set-rpath '$ORIGIN' "$prefix/lib/rutile/$soname"
    realpath "$path" >>"$work/libraries"
  done < <(ldd "$executable" | grep ' => /')
  # shellcheck disable=SC2016
  patchelf --set-rpath '$ORIGIN/../lib/rutile' "$prefix/bin/rutile"
}

# The debug information would be two thirds of the file, and a CPU profile would load it. The symbol table stays,
# because profiles and backtraces take the names of functions from it.
stage_executable() {
  install -D "$executable" "$prefix/bin/rutile"
  strip --strip-debug "$prefix/bin/rutile"
  unpack_base "$work/clean"
  touch "$work/libraries"
  if ! starts_on_clean_debian; then
    bundle_libraries
    starts_on_clean_debian || fail "$executable does not start on a clean Debian 12. Build it there. $(cat "$work/log")"
  fi
}

stage_shared_files() {
  local share=$prefix/share
  mkdir -p "$prefix/lib/systemd/system" "$share"/{bash-completion/completions,zsh/site-functions,fish/vendor_completions.d,man/man1,doc/rutile}
  "$executable" completions bash >"$share/bash-completion/completions/rutile"
  "$executable" completions zsh >"$share/zsh/site-functions/_rutile"
  "$executable" completions fish >"$share/fish/vendor_completions.d/rutile.fish"
  "$executable" manpages "$share/man/man1" >/dev/null
  gzip -9 --no-name "$share"/man/man1/*
  scripts/package/dependencies.py "$results/$name.cdx.json" "$results/$name-licences.txt" <"$work/libraries"
  cp "$results/$name.cdx.json" "$share/doc/rutile/sbom.cdx.json"
  cp "$results/$name-licences.txt" "$share/doc/rutile/third-party-licences.txt"
  cp LICENSE "$share/doc/rutile"
  cp deploy/rutile.service "$prefix/lib/systemd/system"
  chmod -R u=rwX,go=rX "$prefix"
}

copy_documentation() { # directory
  cp -R README.md CHANGELOG.md CONTRIBUTING.md SECURITY.md LICENSE docs deploy "$1"
  rm -r "$1/deploy/debian"
}

pack_archive() {
  cp -R "$prefix" "$work/$name"
  copy_documentation "$work/$name"
  tar -C "$work" --owner=0 --group=0 --numeric-owner --sort=name --mtime="@$SOURCE_DATE_EPOCH" -c "$name" |
    gzip "-$level" --no-name >"$results/$name.tar.gz"
}

pack_debian_package() {
  local root=$work/debian/rutile
  local doc=$root/usr/share/doc/rutile
  mkdir -p "$root"/{DEBIAN,etc/rutile,lib}
  cp -R "$prefix" "$root/usr"
  mv "$root"/usr/share/zsh/{site-functions,vendor-completions}
  mv "$root/usr/lib/systemd" "$root/lib"
  rmdir --ignore-fail-on-non-empty "$root/usr/lib"
  sed -i '1,/^\[Unit\]/{/^#/d}; s|/usr/local/bin/|/usr/bin/|' "$root/lib/systemd/system/rutile.service"
  install -m 644 deploy/rutile.toml "$root/etc/rutile"
  install -m 600 deploy/rutile.env "$root/etc/rutile/environment"
  copy_documentation "$doc"
  install -m 644 deploy/debian/copyright "$doc"
  printf 'rutile (%s) stable; urgency=medium\n\n  * See CHANGELOG.md.\n\n -- %s  %s\n' \
    "$version" "$maintainer" "$(date --utc --rfc-email --date="@$SOURCE_DATE_EPOCH")" >"$work/debian/changelog"
  gzip -9 --no-name <"$work/debian/changelog" >"$doc/changelog.gz"
  install -D -m 644 deploy/debian/lintian-overrides "$root/usr/share/lintian/overrides/rutile"
  install deploy/debian/{postinst,prerm,postrm} "$root/DEBIAN"
  (cd "$root" && find etc -type f -printf '/%p\n' | sort >DEBIAN/conffiles &&
    find lib usr -type f -print0 | sort -z | xargs -0 md5sum >DEBIAN/md5sums)

  # Depends is derived from the symbols that the executable and the bundled libraries use. Debian's libraries are
  # searched first, because this machine's loader may prefer those of a newer compiler.
  local binaries system
  system=/lib/$(dpkg-architecture --query DEB_HOST_MULTIARCH)
  mapfile -t binaries < <(find "$root/usr" -path "$root/usr/share" -prune -o -type f -print)
  sed "s|@MAINTAINER@|${maintainer//&/\\&}|" deploy/debian/control >"$work/debian/control"
  (
    cd "$work"
    dpkg-shlibdeps --warnings=0 -l"$system" -l"/usr$system" "${binaries[@]}"
    dpkg-gencontrol -P"$root"
  )
  dpkg-deb --root-owner-group -Zxz "-z$level" --build "$root" "$results/rutile_${version}_$architecture.deb" >/dev/null
}

# Runs only the last stage of the Dockerfile, with the staged files in place of the stage that compiles.
pack_image() {
  local buildah=("${sudo[@]}" unshare --mount buildah --root "$work/images" --runroot "$work/images-run" --storage-driver vfs)
  local container
  mkdir "$work/build"
  cp -R "$prefix" "$work/build/prefix"
  container=$("${buildah[@]}" from scratch)
  "${buildah[@]}" add --quiet "$container" "$base" /
  "${buildah[@]}" commit --quiet --rm "$container" localhost/base >/dev/null
  "${buildah[@]}" build --isolation chroot --pull-never --format docker --file Dockerfile --build-arg BASE=localhost/base \
    --build-context build="$work/build" --iidfile "$work/image-id" "$work/build" >"$work/log" 2>&1 ||
    fail "building the image failed: $(tail -n 20 "$work/log")"
  "${buildah[@]}" push --quiet "$(cat "$work/image-id")" "docker-archive:$work/image.tar:rutile:$version"
  "${sudo[@]}" gzip "-$level" --no-name --stdout "$work/image.tar" >"$results/$name-image.tar.gz"
}

pack_chart() {
  helm package deploy/helm/rutile --destination "$work/chart" >"$work/log" 2>&1 || fail "$(cat "$work/log")"
  mv "$work/chart/rutile-$version.tgz" "$results/rutile-$version-chart.tgz" ||
    fail "deploy/helm/rutile/Chart.yaml must have the version $version"
}

check_executable
prepare_base
mkdir "$results"
for step in stage_executable stage_shared_files pack_chart pack_archive pack_debian_package pack_image; do
  echo "${step//_/ }"
  $step
done

# The checksums are written last, so that they never vouch for the files of an interrupted run.
mkdir -p "$output"
rm -f "$output/SHA256SUMS"
(cd "$results" && sha256sum -- *) >"$work/SHA256SUMS"
mv "$results"/* "$work/SHA256SUMS" "$output"
echo "wrote to $output:"
cut -d ' ' -f 2- "$output/SHA256SUMS"
