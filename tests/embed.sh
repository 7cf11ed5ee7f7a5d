#!/usr/bin/env bash
# Builds and runs the example of the library as a user would: in another directory, with the last commit of this
# repository as a git dependency, and with the newest versions of all other crates. It compiles everything anew.
# It does so without and with the default features, and runs the tests of the library's API too.
set -euo pipefail
root=$(cd "$(dirname "$0")/.." && pwd)
project=$(mktemp -d)
trap 'rm -rf "$project"' EXIT
cd "$project"
mkdir src tests
cp "$root/crates/server/tests/embed.rs" tests
cp "$root/crates/server/examples/embed.rs" src/main.rs
cat >Cargo.toml <<MANIFEST
[package]
name = "embeds-etch"
edition = "2024"

[features]
archive = ["etch-server/archive"]
pprof = ["etch-server/pprof"]

[dependencies]
etch-server = { git = "file://$root", rev = "$(git -C "$root" rev-parse HEAD)", default-features = false }
tempfile = "3"
tokio = { version = "1", features = ["rt-multi-thread", "macros"] }
MANIFEST
for features in "" archive,pprof; do
  cargo test --quiet --features "$features"
  mkdir tmp
  TMPDIR=$project/tmp cargo run --quiet --features "$features" | tee output
  grep -q 'color = b"green"' output
  # This fails if the cluster has left a file.
  rmdir tmp
done
