# The verbs of daily work. Each is one command that also works without just.

_default:
    @just --list --unsorted

# The daily loop compiles only the functions that changed. Its first run compiles this workspace's crates again for that.
loop := "CARGO_INCREMENTAL=1 cargo test --workspace"

# The quick loop: unit tests and those within one process; `just test dns` runs the ones with this word in their name
test FILTER="":
    {{loop}} --lib --test cli --test data_plane --test federation --test live --test tidy --test view --test wire -- {{FILTER}}

# Tests with real processes, and those of the program that runs plug-ins; `just e2e failover` runs some, `just e2e paths --ignored` some with needs
e2e *ARGS:
    {{loop}} --test e2e --bins --test program -- {{ARGS}}

# Write the generated pages of docs/reference again, after a change to the command line or to an example of the configuration
reference:
    ISTHMUS_TEST_WRITE_REFERENCE=1 {{loop}} --test cli reference

# The manual as a site with navigation and search, in target/site
docs:
    deploy/site/build

# Take the README's picture of the dashboard again (Chromium)
screenshot:
    cargo build
    tests/manual/screenshot "${CARGO_TARGET_DIR:-target}/debug/isthmus"

# Everything that CI runs, and the tests that are too long for it: format, tests, linters, packages, demo
verify:
    .ci/run --full

# CI's tests on Kubernetes, with two clusters that it starts on this machine (root; tests/kubernetes/README.md)
kubernetes:
    .ci/run --kubernetes

# The commands, metrics and peers of the last release, and the state of all, which it builds from git once; with commits, only those releases
compatibility *COMMITS:
    tests/compatibility/run {{COMMITS}}

# The checks that are too long for CI. On GitHub, each of these parts is a job of .github/workflows/nightly.yml
nightly: nightly-simulations nightly-optimized nightly-long nightly-packages compatibility

# More seeds of the simulations, a year of churn, and the random worlds
nightly-simulations: (sim-nightly "100") (sim-calls-nightly "1000") (sim-links-nightly "50") (sim-brownout-nightly "20") (sim-overload-nightly "4") sim-year (worlds "--no-gain")

# The optimized build with its demo and the quiet day, and the builds for macOS and arm64
nightly-optimized:
    cargo build --locked --release -p isthmus -p isthmus-proxy -p isthmus-wasm
    target/release/isthmus demo --check
    .ci/quiet-day
    .ci/macos
    .ci/arm64

# The long tests, also those on Kubernetes
nightly-long: memory-limits
    .ci/losses
    cargo test --workspace --test e2e -- --ignored quiet_day::rotations refusals::

# The packages beside Podman, the Dockerfile, the steps that publish a tag, and the site
nightly-packages: docs
    cargo test --locked --workspace --no-run
    DPKG_DEB_COMPRESSOR_TYPE=none deploy/packages/build debug
    tests/machines/occupied
    tests/machines/occupied podman
    tests/workflows/dockerfile
    tests/workflows/publish

# Format, and apply what clippy can mend by itself
fix:
    cargo fmt --all
    cargo clippy --fix --allow-dirty --allow-staged --workspace --all-targets
    cargo fmt --all
    .ci/lint-scripts --wrap

# Three clusters on this machine; `just demo --check` is a smoke test
demo *ARGS:
    cargo run -- demo {{ARGS}}

# The registry's simulation from one seed, with its events
sim SEED:
    SIM_SEED={{SEED}} SIM_ALOUD=1 cargo test --release -p isthmus-federation --test simulation no_seed -- --nocapture --include-ignored

# Many seeds
sim-nightly SEEDS="500":
    SIM_SEEDS={{SEEDS}} cargo test --release -p isthmus-federation --test simulation no_seed -- --nocapture --include-ignored

# The simulation of calls from one seed, with its events
sim-calls SEED:
    SIM_SEED={{SEED}} cargo test --workspace --lib simulation::no_seed -- --nocapture

# Many seeds
sim-calls-nightly SEEDS="1000":
    SIM_SEEDS={{SEEDS}} cargo test --workspace --lib simulation::no_seed -- --nocapture
    SIM_SEEDS=20 cargo test --workspace --lib simulation::standby
    SIM_SEEDS=100 cargo test --workspace --lib simulation::residency

# The simulation of the links between gateways from one seed, with its events
sim-links SEED:
    SIM_SEED={{SEED}} cargo test --workspace --lib simulation::links -- --nocapture

# Many seeds
sim-links-nightly SEEDS="50":
    SIM_SEEDS={{SEEDS}} cargo test --workspace --lib simulation::links -- --nocapture

# The simulation of calls with a rule for data residency, from one seed
sim-residency SEED:
    SIM_SEED={{SEED}} cargo test --workspace --lib simulation::residency -- --nocapture

# The fixed faults of an active site, with one seed
sim-standby SEED:
    SIM_SEED={{SEED}} cargo test --workspace --lib simulation::standby

# The loss of a cluster with two gateways, with one seed
sim-partition SEED:
    SIM_SEED={{SEED}} cargo test --workspace --lib simulation::partition

# One scenario of a cluster that is alive and bad, with one seed
sim-brownout SCENARIO SEED:
    SIM_SEED={{SEED}} cargo test --workspace --lib simulation::brownout::{{SCENARIO}} -- --ignored --exact --nocapture

# All scenarios, with many seeds
sim-brownout-nightly SEEDS="20":
    SIM_SEEDS={{SEEDS}} cargo test --workspace --lib simulation::brownout -- --ignored --nocapture

# One scenario of overloaded instances, with one seed
sim-overload SCENARIO SEED:
    SIM_SEED={{SEED}} cargo test --workspace --lib simulation::overload::{{SCENARIO}} -- --ignored --exact --nocapture

# All scenarios with several seeds, and those of the limiter alone with many
sim-overload-nightly SEEDS="4":
    SIM_SEEDS=100 cargo test --workspace --lib overload::tests
    SIM_SEEDS={{SEEDS}} cargo test --workspace --lib simulation::overload -- --ignored --nocapture

# Isthmus against no mesh at all, in random worlds; `just worlds --help` has the options (tests/README.md)
worlds *ARGS:
    cargo run --quiet --release -p isthmus-worlds -- {{ARGS}}

# Routine work under calls that must neither fail nor move, for about so many minutes (root; tests/README.md)
quiet-day SEED="0" MINUTES="20":
    QUIET_SEED={{SEED}} QUIET_MINUTES={{MINUTES}} .ci/quiet-day

# A year of deployments and pull requests, in virtual time
sim-year:
    cargo test --workspace --test year -- --ignored --nocapture

# Thousands of streams through proxies in control groups with the chart's limits (root)
memory-limits:
    cargo test --workspace --test e2e -- --ignored --nocapture --test-threads 1 memory::

# The messages of 1,000 idle gateways
sim-fleet:
    cargo test --release -p isthmus-gateway --lib simulation::fleet -- --ignored --nocapture

# 200 clusters of 50 exports for an hour of virtual time
sim-hour:
    cargo test --release -p isthmus-federation --test simulation two_hundred -- --ignored --nocapture

# As many inputs as come within the time that `just fuzz` is given, with optimized code that still checks for overflows
inputs := "CARGO_PROFILE_DEV_OPT_LEVEL=s BOLERO_RANDOM_ITERATIONS=1000000000000"

# Fuzz targets, so many seconds for each test of them: all, or one (tests/README.md)
fuzz TARGET="" SECONDS="60":
    {{inputs}} BOLERO_RANDOM_TEST_TIME_MS={{SECONDS}}000 cargo test -p isthmus-tests --test fuzz -- {{TARGET}} --nocapture
    {{inputs}} BOLERO_RANDOM_TEST_TIME_MS={{SECONDS}}000 cargo test -p isthmus-sources --lib -- document::{{TARGET}} --nocapture

# Record the profiles with which the gateway and the sidecar of packages, images and benchmarks are optimized (CONTRIBUTING.md)
profile:
    deploy/packages/programs record

# Packages for Debian and Ubuntu, and a tarball, in target/packages; after `just profile`
packages:
    deploy/packages/programs build
    deploy/packages/build

# All files of a release in target/publish, with an image for this registry (CONTRIBUTING.md)
release REGISTRY="" ARCHITECTURES="amd64 arm64":
    deploy/packages/release {{quote(REGISTRY)}} {{quote(ARCHITECTURES)}}

# Follow the manual on four machines with these packages (root, systemd-container)
machines: packages
    tests/machines/run
    tests/machines/occupied

# Install all programs from this repository as from any other one, below target/installed: that builds everything again
try-install:
    cargo install --locked --profile dist --root target/installed --git "file://{{justfile_directory()}}" isthmus isthmus-proxy isthmus-wasm

# Figures: how soon it is ready, how fast changes travel, what a lost region costs, what distance costs, how full it keeps a long link, what it weighs, what streams and sidecars cost, what trust costs; `just bench ready` runs one
bench *NAMES:
    deploy/packages/programs bench {{prepend('--bench ', NAMES)}}

# Mixed load for so many minutes while something always comes or goes: what grows, and what fails that should not (docs/explanation/benchmarks.md)
soak MINUTES="10":
    deploy/packages/programs bench --bench soak -- {{MINUTES}}

# Three Kubernetes clusters under load while everything is restarted, upgraded, rotated and lost once
soak-kubernetes IMAGE NEXT_IMAGE MINUTES="120":
    tests/kubernetes/soak {{MINUTES}} {{IMAGE}} {{NEXT_IMAGE}}

# The data plane beside Envoy, HAProxy and nginx, whichever are installed (docs/explanation/benchmarks.md); `just bench-peers pair hop` runs some
bench-peers *ARGS:
    deploy/packages/programs bench --bench peers -- {{ARGS}}
