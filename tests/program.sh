# shellcheck shell=bash
# Builds etch as `cargo xtask interop` does and exports ETCH_BIN, unless ETCH_BIN names a program. Sourced, not run.
if [ -z "${ETCH_BIN:-}" ]; then
  ETCH_BIN=$(
    cd "$(dirname "${BASH_SOURCE[0]}")/.." &&
      cargo build --target-dir "${CARGO_TARGET_DIR:-target}" --profile test --workspace --bin etch --example scenarios &&
      realpath "${CARGO_TARGET_DIR:-target}/debug/etch"
  )
fi
export ETCH_BIN
