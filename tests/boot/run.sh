#!/usr/bin/env bash
# run.sh [FLAG of go test...]: tests the packages and the image in a booted Debian. See tests/boot/README.md.
set -euo pipefail
if [ -z "${ETCH_PACKAGES:-}" ]; then
  cd "$(dirname "$0")/../.."
  env -u ETCH_BIN cargo xtask dist
  ETCH_PACKAGES=$(realpath "${CARGO_TARGET_DIR:-target}/dist")
else
  ETCH_PACKAGES=$(realpath "$ETCH_PACKAGES")
  cd "$(dirname "$0")/../.."
fi
# The other tests of that package would have these built first. This one runs no server outside of its machines.
export ETCH_PACKAGES {ETCH,ETCD,ETCDCTL,ETCDUTL,BBOLT}_BIN=/bin/false
exec go -C tests/interop test ./packaging -v -vet=off -count=1 -timeout 60m -run '^TestBoot$' "$@"
