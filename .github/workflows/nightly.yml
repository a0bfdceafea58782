# Runs `just nightly` each night. A job may take six hours, so each part has its own.
name: nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

env:
  RUSTUP_TOOLCHAIN: 1.100.1

jobs:
  part:
    strategy:
      fail-fast: false
      matrix:
        recipe: [nightly-simulations, nightly-optimized, nightly-long, nightly-packages, compatibility]
    runs-on: ubuntu-24.04
    # As in test.yml. The tests of memory limits need the machine's control groups.
    container:
      image: rust:1.100.1-bookworm
      options: --privileged --init --cgroupns host --sysctl net.ipv6.conf.all.disable_ipv6=0
      volumes: ["/usr/local/lib/android:/unused"]
    timeout-minutes: 350
    env:
      RECIPE: ${{ matrix.recipe }}
    steps:
      # Earlier releases are built from the history.
      - uses: actions/checkout@v7
        with: {persist-credentials: false, fetch-depth: 0}
      - uses: ./.github/actions/prepare
        with: {cache: "${{ matrix.recipe }}"}
      - name: Install the tools
        run: |
          .ci/run --tools
          apt-get install --yes --no-install-recommends crossbuild-essential-arm64 jq mmdebstrap podman qemu-user runc skopeo umoci
          micromamba create --yes --quiet --prefix /opt/just --channel conda-forge just=1.48.1
          ln -s /opt/just/bin/just /usr/local/bin
      - run: just "$RECIPE"

  # The image as a user builds it, from the real base images.
  dockerfile:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v7
        with: {persist-credentials: false}
      - run: docker build --file deploy/Dockerfile --tag isthmus .
      - run: docker run --rm isthmus demo --check
