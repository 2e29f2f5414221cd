name: Prepare the container
description: Adds to the rust:bookworm image what `make setup` does not install.
inputs:
  purpose:
    description: '"test" for the tests, or "dist" for building and checking the packages.'
    default: test
runs:
  using: composite
  steps:
    - name: Install Clippy and rustfmt, and trust the checkout
      shell: bash
      # The checkout belongs to the runner's user, and the container runs as root.
      run: |
        rustup component add clippy rustfmt
        git config --global --add safe.directory "$GITHUB_WORKSPACE"
    # `make setup` uses micromamba for the prebuilt RocksDB and for MySQL.
    - uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none
    # Debian's GCC, Python, Java and Go are too old.
    - name: Install GCC, Python and Java
      shell: bash
      run: |
        machine=$(uname -m)
        micromamba create --yes --prefix /opt/tools --override-channels --channel conda-forge \
          "gxx_impl_linux-${machine/x86_64/64}=16" "python=$(cat .python-version)" openjdk=25
        ln -s /opt/tools/bin/{python3,java,javac,keytool} /usr/local/bin
        # The compilers use Debian's headers and libraries.
        for names in cc:gcc gcc:gcc c++:g++ g++:g++; do
          wrapper=/usr/local/bin/${names%:*}
          printf '#!/bin/sh\nexec /opt/tools/bin/%s-conda-linux-gnu-%s --sysroot=/ "$@"\n' "$machine" "${names#*:}" >"$wrapper"
          chmod +x "$wrapper"
        done
    - uses: actions/setup-go@v5
      if: inputs.purpose == 'test'
      with:
        go-version-file: tests/clients/go/tikv/go.mod
        cache: false
    - uses: actions/setup-node@v5
      with:
        node-version: 26
    - name: Install the packages
      shell: bash
      run: make ${{ inputs.purpose == 'dist' && 'setup-dist' || 'setup' }}
    # Without these, tests would be reported as ignored, and the job would still succeed.
    - name: Check that all tests can run
      if: inputs.purpose == 'test'
      shell: bash
      run: |
        scripts/mysql.sh is-installed
        RUTILE_MYSQL_VERSION=5.7.20 scripts/mysql.sh is-installed
        unshare --net true
        unshare --mount mount -t tmpfs tmpfs /tmp
