# Runs govulncheck on the published modules. It needs the online vulnerability database, so it is not a step of .ci/run.
# Check this file with ".ci/run workflows".
name: Advisories

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "23 5 * * 1" # Weekly, because an advisory can appear without a commit.
  workflow_dispatch:

permissions:
  contents: read

jobs:
  govulncheck:
    runs-on: ubuntu-24.04
    timeout-minutes: 20

    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false

      - uses: actions/setup-go@v6
        with:
          go-version: "1.27"
          cache-dependency-path: "**/go.sum"

      - run: go install golang.org/x/vuln/cmd/govulncheck@v1.11.0

      - run: .github/check-advisories
