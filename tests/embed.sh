#!/usr/bin/env bash
# Builds and runs the example of the library as a user would: in another directory, with the last commit of this
# repository as a git dependency, and with the newest versions of all other crates. It compiles everything anew.
# It does so without and with the default features, and runs the tests of the library's API too. The second build has
# the manual's patch.
set -euo pipefail
root=$(cd "$(dirname "$0")/.." && pwd)
source="git = \"file://$root\", rev = \"$(git -C "$root" rev-parse HEAD)\""
project=$(mktemp -d)
trap 'rm -rf "$project"' EXIT
cd "$project"
mkdir src tests
cp "$root/crates/server/tests/it/embed.rs" tests
cp "$root/crates/server/examples/embed.rs" src/main.rs
cat >Cargo.toml <<MANIFEST
[package]
name = "embeds-etch"
edition = "2024"

[features]
archive = ["etch-server/archive"]
pprof = ["etch-server/pprof"]

[dependencies]
etch-server = { $source, default-features = false }
tempfile = "3"
tokio = { version = "1", features = ["rt-multi-thread", "macros"] }
MANIFEST

# check FEATURES
check() {
  cargo test --quiet --features "$1"
  mkdir tmp
  TMPDIR=$project/tmp cargo run --quiet --features "$1" | tee output
  grep -q 'color = b"green"' output
  # This fails if the cluster has left a file.
  rmdir tmp
}

check ""
grep -A 1 -Fx '[patch.crates-io]' "$root/docs/developers/embedding.md" | sed "s|git = \".*\"|$source|" >>Cargo.toml
cargo tree --invert protobuf-build --depth 0 | grep -F "file://$root"
check archive,pprof
