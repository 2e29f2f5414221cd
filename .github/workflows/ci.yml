name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      # The image pins the toolchain and Debian 12. scheduled.yml and release.yml name it too.
      image: rust:1.100.1-bookworm
      # The tests create network namespaces and mounts, leave orphans to be reaped, and start Chromium.
      options: --privileged --init --shm-size 2g --ulimit nofile=65536:65536
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: ./.github/actions/prepare
      - run: .ci/run
