# The slow checks, new advisories, and new seeds. After a failure, the logs are kept as an artifact.
name: nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

env:
  RUSTUP_TOOLCHAIN: "1.100"
  CARGO_INCREMENTAL: "0"

jobs:
  part:
    strategy:
      fail-fast: false
      matrix:
        part: [comparisons, arrangements, drill, clients, faults, network, packages, kubelet, embedding, endurance, upstream-api, upstream-storage]
    runs-on: ubuntu-24.04
    # Leaves room for a run without a cache.
    timeout-minutes: 90
    env:
      DEBIAN_MIRROR: ${{ vars.DEBIAN_MIRROR }}
    steps:
      - if: vars.DEBIAN_MIRROR == '' && (matrix.part == 'packages' || matrix.part == 'kubelet')
        run: echo "The booted test needs the repository's variable DEBIAN_MIRROR." && exit 1
      # The upgrade tests need earlier commits.
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - uses: ./.github/actions/checks
        with:
          name: ${{ matrix.part }}
          command: .ci/nightly ${{ matrix.part }}

  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - uses: mamba-org/setup-micromamba@v2
      - run: micromamba create -q -y -p "$RUNNER_TEMP/deny" -c conda-forge cargo-deny
      - run: PATH=$PATH:$RUNNER_TEMP/deny/bin cargo deny --locked check advisories

  # A release calls this workflow too, but does not wait for this long search with new seeds.
  soak:
    if: github.workflow == 'nightly'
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
