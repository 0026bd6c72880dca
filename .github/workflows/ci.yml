# Every job calls a script of the repository, or one cargo command, so that a failure can be repeated locally.
name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:
  schedule:
    # New advisories appear without a commit.
    - cron: "17 4 * * 1"

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

env:
  CARGO_INCREMENTAL: "0"
  CARGO_PROFILE_DEV_DEBUG: "0"
  # A fixed toolchain: a new lint must not fail an unrelated change.
  RUSTUP_TOOLCHAIN: "1.95.0"

jobs:
  test:
    name: ${{ matrix.name }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        include:
          - { name: gate, script: .ci/run }
          - { name: core, script: test/core }
    # The tests and the virtual machine use Debian's packages, and labs create namespaces and control groups.
    container:
      image: rust:1.95.0-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v4
      - name: Install tools
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          rustup component add clippy rustfmt
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-nextest,cargo-deny
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - name: Install the packages that lab tests need
        if: matrix.name == 'core'
        run: test/run --build
      - run: ${{ matrix.script }}

  msrv:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - name: Check with the oldest supported Rust
        run: |
          version=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
          rustup toolchain install "$version" --profile minimal
          cargo "+$version" check --workspace --locked

  semver:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with:
          # The baseline is an earlier commit.
          fetch-depth: 0
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-semver-checks
      - run: test/semver

  deny:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-deny
      - run: cargo deny --locked check

  release-files:
    if: github.ref_type == 'tag'
    needs: [test, msrv, semver, deny]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    strategy:
      matrix:
        include:
          - { arch: amd64, runner: ubuntu-24.04 }
          - { arch: arm64, runner: ubuntu-24.04-arm }
    # The static binary contains the C library of this image, which is the one that the tests use.
    container:
      image: rust:1.95.0-bookworm
    steps:
      - uses: actions/checkout@v4
      - name: Check that the tag is the version
        run: grep -qxF "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - name: Install tools
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          apt-get update
          apt-get install -y --no-install-recommends python3 rpm
      - run: release/build all --arch ${{ matrix.arch }}
      - name: Give each architecture its own file names
        working-directory: target/release-files
        run: |
          rm SHA256SUMS
          mv THIRD-PARTY-NOTICES THIRD-PARTY-NOTICES-${{ matrix.arch }}
      - uses: actions/upload-artifact@v4
        with:
          name: release-files-${{ matrix.arch }}
          path: target/release-files
          if-no-files-found: error

  publish:
    needs: release-files
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with:
          pattern: release-files-*
          merge-multiple: true
          path: target/release-files
      - name: Publish the release
        working-directory: target/release-files
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          cp "$GITHUB_WORKSPACE/install.sh" .
          sha256sum -- install.sh svcnet* >SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --verify-tag --title "svcnet ${GITHUB_REF_NAME#v}" \
            --notes "See CHANGELOG.md for the changes and the steps to upgrade." ./*
