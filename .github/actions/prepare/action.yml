name: prepare
description: Prepares Rust's container for the tests, after the checkout. It restores the build of the dependencies.

inputs:
  cache:
    description: Jobs with the same name here share a cache.
    required: true

runs:
  using: composite
  steps:
    - name: Set up git and Rust
      shell: bash
      run: |
        # The checkout belongs to the runner's user.
        git config --global --add safe.directory "$PWD"
        rustup component add clippy rustfmt
        rustup target add wasm32-unknown-unknown
    - name: Make room
      # A runner promises only 14 GB. The job mounts the runner's SDK for Android here.
      shell: bash
      run: find /unused -mindepth 1 -delete
    - uses: actions/setup-node@v7
      with: {node-version-file: .node-version}
    - uses: mamba-org/setup-micromamba@v3
      with: {init-shell: none}
    # Cargo compiles the workspace's own crates again, because the checkout is newer than the cache.
    - uses: actions/cache@v6
      with:
        key: ${{ inputs.cache }}-${{ env.RUSTUP_TOOLCHAIN }}-${{ hashFiles('Cargo.lock', 'Cargo.toml', '.cargo/config.toml') }}
        path: |
          /usr/local/cargo/bin/cargo-audit
          /usr/local/cargo/registry
          target/debug/build/*
          !target/debug/build/isthmus*
          target/released/*/isthmus*
