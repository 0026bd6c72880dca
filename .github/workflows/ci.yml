# Every job calls a script of the repository, or one cargo command, so that a failure can be repeated locally.
name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:
  schedule:
    - cron: "17 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  # A scheduled run has the same ref as a push to main, which must not cancel it.
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

defaults:
  run:
    # Enables pipefail.
    shell: bash

env:
  CARGO_INCREMENTAL: "0"
  CARGO_PROFILE_DEV_DEBUG: "0"
  # A fixed toolchain: a new lint must not fail an unrelated change.
  RUSTUP_TOOLCHAIN: "1.100.1"

jobs:
  gate:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/prepare
      - run: .github/in-debian .ci/run

  core:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/prepare
      - run: .github/in-debian bash -c 'test/run --build && . test/prerequisites.sh && use_tools && test/core'

  # Directly on the runner, with its systemd and the real download sites.
  install:
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: sudo --set-home env "PATH=$(rustc --print sysroot)/bin:$PATH" test/install --on-this-host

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
          # It must support the rustdoc JSON of the toolchain.
          tool: cargo-semver-checks@0.51.0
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

  # The remaining jobs depend on this one, so they run only for a tag, on the schedule, or on request.
  plan:
    if: github.ref_type == 'tag' || github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    outputs:
      suites: ${{ steps.list.outputs.suites }}
    steps:
      - uses: actions/checkout@v4
      - name: Check that the tag is the version, and that the changelog has its date
        if: github.ref_type == 'tag'
        run: |
          grep -xF "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
          grep -xE "## ${GITHUB_REF_NAME#v} \([0-9-]+\)" CHANGELOG.md
      - name: List the suites that have no job of their own
        id: list
        run: |
          suites=$(test/release --list --skip all --skip semver | jq -cnR '[inputs | split(" ")[0]]')
          echo "suites=$suites" >>"$GITHUB_OUTPUT"

  all:
    needs: plan
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/prepare
      - run: .github/in-debian test/run --all --strict

  release-files:
    needs: plan
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        include:
          - { arch: amd64, runner: ubuntu-24.04 }
          - { arch: arm64, runner: ubuntu-24.04-arm }
    # The static binary contains the C library of this image, which is the one that the tests use.
    container:
      image: rust:1.100.1-bookworm
    steps:
      - uses: actions/checkout@v4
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
          retention-days: 7

  # The long suites, which include the ignored tests, against the published amd64 binaries. vm-arm64 cross-builds its own.
  suite:
    needs: [plan, release-files]
    runs-on: ubuntu-24.04
    # GitHub's limit. Each suite has a timeout of its own.
    timeout-minutes: 360
    strategy:
      fail-fast: false
      # Leaves runners for pull requests.
      max-parallel: 12
      matrix:
        suite: ${{ fromJSON(needs.plan.outputs.suites) }}
    env:
      SVCNET_BIN: target/release-files/svcnet-amd64
      SVCNET_CORE_BIN: target/release-files/svcnet-core-amd64
      # All cases of soak-extremes can exceed that limit, so each run takes another sample.
      SVCNET_EXTREMES: "2000"
      SVCNET_EXTREMES_SEED: ${{ github.run_number }}
    steps:
      - uses: actions/checkout@v4
        with:
          # Earlier releases are built from their commits.
          fetch-depth: 0
      - uses: ./.github/actions/prepare
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - uses: actions/download-artifact@v4
        with:
          name: release-files-amd64
          path: target/release-files
      - run: chmod +x "$SVCNET_BIN" "$SVCNET_CORE_BIN"
      - run: .github/in-debian .github/suite ${{ matrix.suite }}
      - uses: actions/upload-artifact@v4
        if: always()
        with:
          name: logs-${{ matrix.suite }}-${{ github.run_attempt }}
          path: |
            target/release-tests/*/*.log
            fuzz/artifacts

  publish:
    if: github.event_name == 'push' && github.ref_type == 'tag'
    needs: [gate, core, install, msrv, semver, deny, all, release-files, suite]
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
          sha256sum -- install.sh svcnet* THIRD-PARTY-NOTICES-* >SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --verify-tag --title "svcnet ${GITHUB_REF_NAME#v}" \
            --notes "See CHANGELOG.md for the changes and the steps to upgrade." ./*
