# Tests each pull request and each push to main. The release's workflow calls this one first.
name: test

on:
  pull_request:
  push:
    branches: [main]
  workflow_call:

permissions:
  contents: read

env:
  RUSTUP_TOOLCHAIN: 1.95.0

jobs:
  verify:
    runs-on: ubuntu-24.04
    # Debian 12, whose packages `.ci/run` installs. The tests create network namespaces and mount file systems.
    container:
      image: rust:1.95.0-bookworm
      options: --privileged --init --sysctl net.ipv6.conf.all.disable_ipv6=0
    timeout-minutes: 90
    env:
      # Any other missing need fails the job.
      ISTHMUS_TEST_MAY_LACK: Kubernetes|sample manifests|released builds
      ADVISORY_DB: /tmp/advisory-db
    steps:
      - uses: actions/checkout@v4
        with: {persist-credentials: false}
      - name: Install the tools
        run: |
          git config --global --add safe.directory "$PWD"
          rustup component add clippy rustfmt
          rustup target add wasm32-unknown-unknown
          git clone --depth 1 https://github.com/RustSec/advisory-db "$ADVISORY_DB"
      - run: .ci/run --full

  kind:
    # Its glibc is older than that of the image, so that programs from here run there. It has Docker, kind and kubectl.
    runs-on: ubuntu-22.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with: {persist-credentials: false}
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: .ci/kind
