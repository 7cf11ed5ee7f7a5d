#!/usr/bin/env bash
# "snapshot save" must not replace something that is not a regular file. etcd 3.7.1 does: as root, it replaces /dev/null
# for the whole machine.
. "$(dirname "$0")/../server.sh"

serve
mkfifo pipe
timeout 5 etcdctl --endpoints "$endpoint" snapshot save pipe </dev/null || true
expect "the type of the file" fifo "$(LC_ALL=C stat -c %F pipe)"
