# All checks, without a cache, and new seeds. After a failure, the logs are kept as an artifact.
name: nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

env:
  RUSTUP_TOOLCHAIN: "1.95"
  CARGO_INCREMENTAL: "0"

jobs:
  checks:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    env:
      DEBIAN_MIRROR: ${{ vars.DEBIAN_MIRROR }}
    steps:
      - if: vars.DEBIAN_MIRROR == ''
        run: echo "The booted test needs the repository's variable DEBIAN_MIRROR." && exit 1
      # The upgrade tests build an earlier commit.
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN"
      - uses: actions/setup-go@v5
        with:
          go-version-file: tests/interop/go.mod
          cache: false
      - uses: mamba-org/setup-micromamba@v2
      - run: sudo apt-get update && sudo apt-get install -y debian-archive-keyring
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" .ci/nightly
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: checks
          path: target/ci

  soak:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: cargo xtask soak --minutes 120
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: soak
          path: |
            target/soak
            tests/fuzz/corpus/*/crash-*
