# Runs the default tier of ci/test for each change, and the full tier each night.
# This file is checked with `ci/tool actionlint`, but it has not run on GitHub.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 4 * * *"

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    # The tests expect root on Debian 12, and some create namespaces and mounts.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Prepare the toolchain
        run: |
          git config --global --add safe.directory "$PWD"
          rustup component add clippy rustfmt
      - run: ci/test ${{ github.event_name == 'schedule' && 'full' || 'default' }}

  dependencies:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    container:
      image: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: ci/deny

  demo:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    container:
      image: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: ci/demo
