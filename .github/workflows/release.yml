# Builds and checks the packages for both architectures. For a tag, it attaches them to a draft of a release.
# CONTRIBUTING.md has the checklist.
name: Release

on:
  push:
    tags: ["v[0-9]*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  build:
    name: ${{ matrix.machine }}
    # The build runs its own executable for training, so it cannot be cross-compiled.
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 360
    strategy:
      fail-fast: false
      matrix:
        include:
          - { machine: x86_64, runner: ubuntu-24.04 }
          - { machine: aarch64, runner: ubuntu-24.04-arm }
    container:
      # ci.yml explains the image and the options. The image also decides the oldest C library that the executable runs on.
      image: rust:1.100.1-bookworm
      options: --privileged --init --ulimit nofile=65536:65536
    env:
      PACKAGE_DIR: /packages
      PACKAGE_MAINTAINER: ${{ vars.PACKAGE_MAINTAINER }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Check that the tag, the version and the changelog agree
        if: github.ref_type == 'tag'
        run: |
          version=${GITHUB_REF_NAME#v}
          grep -Fx "version = \"$version\"" Cargo.toml
          grep -E "^## $version .*[0-9]{4}-[0-9]{2}-[0-9]{2}" CHANGELOG.md
      - uses: ./.github/actions/prepare
        with:
          purpose: dist
      - run: make dist
      - run: make check-dist
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.machine }}
          path: /packages
          if-no-files-found: error

  draft:
    if: github.ref_type == 'tag'
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
      # Both builds have packed the chart. One copy is kept.
      - name: Verify and merge the files
        run: |
          mkdir release
          for machine in aarch64 x86_64; do
            (cd $machine && sha256sum --check --strict SHA256SUMS && rm SHA256SUMS)
            mv $machine/* release
          done
          (cd release && sha256sum -- *) >SHA256SUMS
      - name: Create the draft
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "Rutile ${GITHUB_REF_NAME#v}" \
            --notes "See CHANGELOG.md for the changes, and docs/start/install.md for the files." release/* SHA256SUMS
