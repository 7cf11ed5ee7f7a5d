# Builds and tests all files of a release, as the artifact `release`. It publishes nothing.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

env:
  RUSTUP_TOOLCHAIN: "1.95"

jobs:
  dist:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    steps:
      - if: vars.DEBIAN_MIRROR == ''
        run: echo "The booted test needs the repository's variable DEBIAN_MIRROR." && exit 1
      - uses: actions/checkout@v4
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: sudo apt-get update && sudo apt-get install -y busybox-static
      - run: cargo xtask dist --out dist --busybox /usr/bin/busybox
      - run: dpkg-deb -x dist/etch_*.deb unpacked && cargo xtask smoke unpacked/usr/bin/etch
      - run: for script in tests/compat/*.sh; do ETCH_BIN=unpacked/usr/bin/etch bash "$script"; done
      - uses: actions/upload-artifact@v4
        with:
          name: dist-${{ matrix.runner }}
          path: dist

  # The booted machines are x86-64.
  test:
    needs: dist
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    env:
      DEBIAN_MIRROR: ${{ vars.DEBIAN_MIRROR }}
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN"
      - uses: actions/setup-go@v5
        with:
          go-version-file: tests/interop/go.mod
      - uses: mamba-org/setup-micromamba@v2
      - uses: actions/download-artifact@v4
        with:
          name: dist-ubuntu-24.04
          path: dist
      - run: sudo apt-get update && sudo apt-get install -y debian-archive-keyring
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" .ci/run dist

  release:
    needs: test
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: cargo xtask crates
      - uses: actions/download-artifact@v4
        with:
          pattern: dist-*
          merge-multiple: true
          path: dist
      - run: cargo xtask release --dir dist --tag "$GITHUB_REF_NAME"
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: |
            dist
            !dist/*-image/**
