# Runs all checks on Linux, and the tests on real Windows and macOS machines, which .ci/platforms can only imitate.
name: ci

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

jobs:
  linux:
    runs-on: ubuntu-latest
    # .ci/run installs Debian's packages, as root.
    container: rust:1.90-bookworm
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - run: git config --global --add safe.directory "$PWD"
      - run: cargo install --locked cargo-deny@0.19.0
      - run: .ci/run
      # .ci/run leaves these out, because they need the network and can change without a commit.
      - name: Security advisories of the dependencies
        if: ${{ !cancelled() }}
        run: cargo deny --locked check advisories

  test:
    strategy:
      fail-fast: false
      matrix:
        os: [windows-latest, macos-latest]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 90
    env:
      RUST_BACKTRACE: 1
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install 1.90 --profile minimal
      - run: cargo +1.90 run -p quickstart
      - name: Tests
        run: >-
          cargo +1.90 test --all-features --no-fail-fast
          --lib --test api --test cli --test features --test process --test simulation
      - name: Fifty kills while a reader follows
        run: cargo +1.90 test --all-features --test process -- --ignored fifty_kills
