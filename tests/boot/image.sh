#!/usr/bin/env bash
# image.sh ARCHIVE NAME PROGRAM COMMAND [ARGUMENT...]: builds an image that runs a program of this machine as COMMAND.
set -euo pipefail
archive=$1 name=$2 program=$3
shift 3
work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
install -D "$program" "$work/root/bin/$1"
for library in $(ldd "$program" 2>/dev/null | grep -o '/[^ ]*'); do install -D "$library" "$work/root$library"; done
tar cf "$work/layer.tar" -C "$work/root" .
command=$(printf ',"%s"' "$@")
cat >"$work/config.json" <<END
{"architecture": "amd64", "os": "linux", "config": {"Env": ["PATH=/bin"], "Cmd": [${command#,}]},
 "rootfs": {"type": "layers", "diff_ids": ["sha256:$(sha256sum "$work/layer.tar" | cut -c -64)"]}}
END
# containerd would compress the layer itself, which is slow under emulation.
gzip -1 "$work/layer.tar"
printf '[{"Config": "config.json", "RepoTags": ["%s"], "Layers": ["layer.tar.gz"]}]' "$name" >"$work/manifest.json"
tar cf "$archive" -C "$work" manifest.json config.json layer.tar.gz
