# Publishes a release when its tag is pushed: builds all files with `ci/dist`, and attaches them with their checksums.
# This file is checked with `ci/tool actionlint`, but it has never run.
name: Release

on:
  push:
    tags: ["v*"]

permissions: {}

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    permissions:
      contents: read
    # The packages are built on Debian 12, whose C library they then need. The image and the tests in Wine need root.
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
          rustup component add clippy
      - run: ci/dist "$GITHUB_REF_NAME"
      - uses: actions/upload-artifact@v4
        with:
          name: dist
          path: target/dist
          if-no-files-found: error

  # Only this job may write to the repository, and it runs no code of the project or of its dependencies.
  publish:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: dist
      - run: sha256sum --check SHA256SUMS
      - name: Create the release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          gh release create "$GITHUB_REF_NAME" ./* --verify-tag --title "Strongroom ${GITHUB_REF_NAME#v}" \
            --notes "The changes are in $GITHUB_SERVER_URL/$GH_REPO/blob/$GITHUB_REF_NAME/CHANGELOG.md."
