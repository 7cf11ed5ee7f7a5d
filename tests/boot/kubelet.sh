#!/usr/bin/env bash
# kubelet.sh [FLAG of go test...]: tests the image and the chart under a real kubelet. See tests/boot/README.md.
set -euo pipefail
here=$(realpath "$(dirname "$0")")
target=$(cd "$here/../.." && realpath -m "${CARGO_TARGET_DIR:-target}")
export ETCH_NODE_TOOLS=$target/boot/node-tools
[ -x "$ETCH_NODE_TOOLS/bin/coredns" ] ||
  timeout 600 micromamba create -q -y -p "$ETCH_NODE_TOOLS" -c conda-forge kubernetes-client=1.34 cni-plugins=1.3 coredns=1.8.4
PATH=$ETCH_NODE_TOOLS/bin:$target/tools/kubernetes/bin:$target/tools/bin:$PATH
[ -z "${ETCH_CHART:-}" ] || ETCH_CHART=$(realpath "$ETCH_CHART")
# The test builds the Debian system and etcd 3.6 if need be, but has no network.
"$here/root.sh" >/dev/null
go -C "$here/../interop/old/v3.6" mod download
# With CI, a missing program fails the test and does not skip it.
CI=1 exec "$here/run.sh" -exec 'unshare --net' -timeout 120m -run '^TestNode$' "$@"
