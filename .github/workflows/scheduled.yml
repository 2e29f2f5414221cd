name: Audit and soak

on:
  schedule:
    - cron: "17 2 * * 6"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  audit:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    container: rust:1.100.1-bookworm
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: cargo install --locked cargo-deny@0.22.3
      - run: make audit

  soak:
    name: ${{ matrix.part }}
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    strategy:
      fail-fast: false
      matrix:
        # SOAK_PARTS of the Makefile.
        part:
          - soak-raft-simulation
          - soak-txn-simulation
          - soak-valgrind
          - soak-stores
          - soak-nemesis
          - soak-faults
          - soak-proxy
          - soak-profiles
          - soak-schema
          - soak-schema-enumerations
          - soak-security
          - soak-upgrade
          - soak-parsers
          - soak-decoders
          - soak-cases
          - soak-large-transaction
          - soak-large-rows
          - soak-large-tables
          - soak-large-queue
    container:
      # ci.yml explains the image and the options.
      image: rust:1.100.1-bookworm
      options: --privileged --init --shm-size 2g --ulimit nofile=65536:65536
      # Tools of the runner that no job uses. The large workloads need their space.
      volumes:
        - /usr/local/lib/android:/unused/android
        - /usr/local/.ghcup:/unused/haskell
        - /usr/share/dotnet:/unused/dotnet
        - /usr/share/swift:/unused/swift
    env:
      CARGO_INCREMENTAL: "0"
    steps:
      - name: Free disk space
        run: find /unused -mindepth 2 -delete && df -h /tmp
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
          # The upgrade tests build the previous release from the history.
          fetch-depth: 0
      - uses: ./.github/actions/prepare
      - run: make ${{ matrix.part }}
