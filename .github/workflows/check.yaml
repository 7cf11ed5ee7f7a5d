name: check

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

env:
  RUSTUP_TOOLCHAIN: "1.100"
  CARGO_INCREMENTAL: "0"

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/checks
        with:
          name: run
          command: .ci/run

  platforms:
    strategy:
      fail-fast: false
      matrix:
        include:
          - {runner: ubuntu-24.04, chore: platforms macos windows, targets: "aarch64-apple-darwin x86_64-pc-windows-msvc"}
          - {runner: ubuntu-24.04-arm, chore: gate}
          - {runner: macos-15, chore: smoke}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
      - if: matrix.targets
        run: rustup target add ${{ matrix.targets }}
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.chore }}
      - run: cargo xtask ${{ matrix.chore }}
