# An index of tasks. Each one calls a script that also works without just; test/README.md describes them.

set positional-arguments

# List the tasks
default:
    @just --list --unsorted

# Build the debug binary
build:
    cargo build --locked

# Format the Rust code
fmt:
    cargo fmt --all

# Run the static checks; needs no root
lint:
    cargo fmt --all --check
    cargo clippy --workspace --all-targets --locked -- -D warnings
    test/size --check
    test/unit --check
    test/lint

# Check the licences, sources and advisories of dependencies
deny:
    cargo deny --locked check

# Run one crate's unit tests: CRATE [FILTER]; needs no root
unit *arguments:
    test/unit "$@"

# Run the gate, or the tests whose names contain the arguments
test *names:
    test/run "$@"

# Run the gate and the slow tests
test-all:
    test/run --all

# Test the network-only build
core:
    test/core

# Compare the public Rust items with those of the last release
semver:
    test/semver

# Run checks in a virtual machine
vm *checks:
    test/vm/run "$@"

# Run fuzz targets: SECONDS [TARGET…]
fuzz *arguments:
    fuzz/run "$@"

# Run the benchmarks
bench *parts:
    test/bench/run "$@"

# Run every long suite, or the named ones, against one release binary
test-release *suites:
    test/release "$@"

# Build binaries, archives and packages
packages *kinds:
    release/build "$@"

# Build container images
images *names:
    images/build "$@"
