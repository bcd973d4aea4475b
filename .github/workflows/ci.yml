# Runs the default steps of .ci/run, and the quick tests on other platforms. Check this file with ".ci/run workflows".
name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  checks:
    runs-on: ubuntu-24.04
    timeout-minutes: 90 # A run with empty caches compiles the linter and the newest release.

    # .ci/run installs Debian packages, which needs root. The runner's own MySQL would conflict with MariaDB.
    container:
      image: golang:1.27-bookworm
      # --init reaps the processes that tests orphan. PostgreSQL can need more than the default 64 MB of shared memory.
      options: --init --shm-size 2g

    env:
      GOCACHE: /go/cache

    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # The tests build the released versions from the history.
          persist-credentials: false

      # The runner's user owns the workspace, so Git would reject it for root.
      - name: Trust the checkout
        run: git config --system --add safe.directory "$GITHUB_WORKSPACE"

      - uses: actions/cache@v5
        with:
          path: /go # modules, installed tools and the build cache
          key: go-${{ hashFiles('**/go.sum', '.ci/run', '.github/workflows/ci.yml') }}
          restore-keys: go-

      - run: .ci/run

  platforms:
    strategy:
      fail-fast: false
      matrix:
        # Naming the databases makes a server that does not start a failure. The tests start none on Windows.
        include:
          - runner: windows-2025
            databases: sqlite
          - runner: macos-15
            databases: postgres,sqlite
          - runner: ubuntu-24.04-arm
            databases: postgres,sqlite

    runs-on: ${{ matrix.runner }}
    timeout-minutes: 45

    env:
      IDEMPOTENCY_TEST_DATABASES: ${{ matrix.databases }}

    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false

      - uses: actions/setup-go@v6
        with:
          go-version: "1.27"

      - if: runner.os == 'macOS'
        run: brew install postgresql@17

      - if: runner.os == 'Linux'
        run: sudo apt-get update -q && sudo apt-get install -q -y --no-install-recommends postgresql

      # An editor that is started from the Dock has no locale, without which Homebrew's server does not start.
      - shell: bash
        run: |
          unset LANG LC_ALL LC_CTYPE
          go test ./...
