#!/usr/bin/env bash
# Builds and runs the example of the library as a user would: in another directory, with the last commit of this
# repository as a git dependency, and with the newest versions of all other crates. It compiles everything anew.
set -euo pipefail
root=$(cd "$(dirname "$0")/.." && pwd)
project=$(mktemp -d)
trap 'rm -rf "$project"' EXIT
cd "$project"
mkdir src tmp
cp "$root/crates/server/examples/embed.rs" src/main.rs
cat >Cargo.toml <<MANIFEST
[package]
name = "embeds-etch"
edition = "2024"

[dependencies]
etch-server = { git = "file://$root", rev = "$(git -C "$root" rev-parse HEAD)" }
tokio = { version = "1", features = ["rt-multi-thread", "macros"] }
MANIFEST
cargo build --quiet
TMPDIR=$project/tmp cargo run --quiet | tee output
grep -q 'color = b"green"' output
# This fails if the cluster has left a file.
rmdir tmp
