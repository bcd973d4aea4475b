# Runs the default steps of .ci/run. Check this file with ".ci/run workflows".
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
      image: golang:1.26-bookworm
      # --init reaps the processes that tests orphan. PostgreSQL can need more than the default 64 MB of shared memory.
      options: --init --shm-size 2g

    env:
      GOTOOLCHAIN: auto # The image sets "local", which rejects a tool that requires a newer Go.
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
