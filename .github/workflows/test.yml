# Tests each pull request and each push to main. The release's workflow calls this one first.
name: test

on:
  pull_request:
  push:
    branches: [main]
  workflow_call:

permissions:
  contents: read

concurrency:
  group: test-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  RUSTUP_TOOLCHAIN: 1.100.1

jobs:
  verify:
    runs-on: ubuntu-24.04
    # Debian 12, whose packages `.ci/run` installs. The tests create network namespaces and mount file systems.
    container:
      image: rust:1.100.1-bookworm
      options: --privileged --init --sysctl net.ipv6.conf.all.disable_ipv6=0
      volumes: ["/usr/local/lib/android:/unused"]
    # Without a cache, the runner of a private repository, which has two cores, may need two hours.
    timeout-minutes: 240
    env:
      # Any other missing need fails the job.
      ISTHMUS_TEST_MAY_LACK: Kubernetes|Bookinfo|sample manifests
      ADVISORY_DB: /tmp/advisory-db
    steps:
      - uses: actions/checkout@v7
        with: {persist-credentials: false}
      - uses: ./.github/actions/prepare
        with: {cache: verify}
      - run: git clone --depth 1 https://github.com/RustSec/advisory-db "$ADVISORY_DB"
      - run: .ci/run --full

  kind:
    # It has Docker, kind and kubectl.
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
        with: {persist-credentials: false}
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - uses: actions/cache@v6
        with:
          key: kind-${{ env.RUSTUP_TOOLCHAIN }}-${{ hashFiles('Cargo.lock', 'Cargo.toml', '.cargo/config.toml') }}
          path: |
            ~/.cargo/registry
            target/debug/build/*
            !target/debug/build/isthmus*
      - run: .ci/kind
