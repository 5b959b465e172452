# Runs the stages of ci/test as parallel jobs. Each job builds what its stages need.
# This file is checked with `ci/tool actionlint`, but it has not run on GitHub.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    # Weekly, to learn of new security advisories.
    - cron: "17 4 * * 1"

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    name: ${{ matrix.stages }}
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        stages:
          - format scripts doc
          - unit first-clients debug portable
          - black-box service
          - clusters
          - clients
          - released manual packages
          - windows
          - deny
          - fips
          - musl
          - cargo-install
          - earlier
          - operations
    # The tests expect root on Debian 12, and some create namespaces and mounts.
    container:
      image: rust:1.95-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v4
        with:
          # cargo install --git cannot fetch from a shallow clone, and the stage `earlier` builds old commits.
          fetch-depth: 0
          persist-credentials: false
      - name: Prepare the toolchain
        run: |
          git config --global --add safe.directory "$PWD"
          rustup component add clippy rustfmt
          rustup target add x86_64-unknown-linux-musl
      # ci/tool takes Helm and the Kubernetes API server from conda-forge.
      - if: matrix.stages == 'operations'
        uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: ci/test ${{ matrix.stages }}

  demo:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    container:
      image: rust:1.95-bookworm
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: ci/demo
