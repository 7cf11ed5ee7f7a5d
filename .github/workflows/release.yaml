# Builds and tests all files of a release, and attaches them to a draft release. A maintainer publishes the draft.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

env:
  RUSTUP_TOOLCHAIN: "1.100"

jobs:
  nightly:
    uses: ./.github/workflows/nightly.yaml

  dist:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 180
    steps:
      - if: vars.DEBIAN_MIRROR == ''
        run: echo "The booted test needs the repository's variable DEBIAN_MIRROR." && exit 1
      - uses: actions/checkout@v4
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - uses: actions/setup-python@v5
      - run: sudo apt-get update && sudo apt-get install -y busybox-static
      - if: runner.arch == 'X64'
        uses: actions/setup-go@v5
        with:
          go-version-file: tests/interop/go.mod
          cache: false
      - if: runner.arch == 'X64'
        run: |
          rustup component add llvm-tools
          cargo xtask train
          cargo xtask dist --out dist --busybox /usr/bin/busybox --pgo target/pgo/etch.profdata
      - if: runner.arch != 'X64'
        run: cargo xtask dist --out dist --busybox /usr/bin/busybox
      - run: dpkg-deb -x dist/etch_*.deb unpacked && cargo xtask smoke unpacked/usr/bin/etch
      - run: for script in tests/compat/*.sh; do ETCH_BIN=unpacked/usr/bin/etch bash "$script"; done
      - uses: actions/upload-artifact@v4
        with:
          name: dist-${{ matrix.runner }}
          path: dist

  macos:
    runs-on: macos-15
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - uses: actions/setup-python@v5
      - run: .ci/macos dist
      - uses: actions/upload-artifact@v4
        with:
          name: dist-macos-15
          path: dist

  # The booted machines are x86-64.
  test:
    needs: dist
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    env:
      DEBIAN_MIRROR: ${{ vars.DEBIAN_MIRROR }}
    steps:
      # The chart's upgrade tests need earlier commits.
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - uses: actions/download-artifact@v4
        with:
          name: dist-ubuntu-24.04
          path: dist
      - uses: ./.github/actions/checks
        with:
          name: dist
          command: .ci/run dist

  # Waits for macos, but makes the draft without the file for macOS if that job fails.
  release:
    needs: [nightly, macos, test]
    if: >-
      !cancelled() && needs.nightly.result == 'success' && needs.test.result == 'success'
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: cargo xtask crates
      - uses: actions/download-artifact@v4
        with:
          pattern: dist-*
          merge-multiple: true
          path: dist
      - run: cargo xtask release --dir dist --tag "$GITHUB_REF_NAME"
      # The directories in dist are the unpacked images, which are also there as tar files.
      - env:
          GH_TOKEN: ${{ github.token }}
        run: |
          awk '/^## / { section++ } section == 1' CHANGELOG.md >notes
          mapfile -t files < <(find dist -maxdepth 1 -type f)
          gh release create "$GITHUB_REF_NAME" "${files[@]}" --draft --verify-tag --title "etch ${GITHUB_REF_NAME#v}" \
            --notes-file notes
