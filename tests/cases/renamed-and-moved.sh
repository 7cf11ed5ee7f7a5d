#!/usr/bin/env bash
# A machine gets a new host name and a new address. Its data directory must still start: a member is identified by the
# ID in its log (etcd-io/etcd 381, 1307).
. "$(dirname "$0")/../server.sh"

serve
ctl put a b
stop
moved=http://127.0.0.1:$(free_port 9000)
serve --name moved --initial-advertise-peer-urls "$moved" --initial-cluster "moved=$moved"
expect "the key" b "$(ctl get a --print-value-only)"
