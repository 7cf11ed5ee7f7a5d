# New seeds every night, and all mutants. The logs of failed batches are kept as the artifact `soak`.
name: soak

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

env:
  RUSTUP_TOOLCHAIN: "1.95"
  CARGO_INCREMENTAL: "0"
  CARGO_PROFILE_DEV_DEBUG: "0"

jobs:
  soak:
    strategy:
      fail-fast: false
      matrix:
        chore: [soak --minutes 120, mutants]
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: cargo xtask ${{ matrix.chore }}
      - if: failure() && matrix.chore != 'mutants'
        uses: actions/upload-artifact@v4
        with:
          name: soak
          path: |
            target/soak
            tests/fuzz/corpus/*/crash-*
