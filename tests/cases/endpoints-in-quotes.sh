#!/usr/bin/env bash
# Environment files and Compose lists often keep the quotes in a value. etcdctl reads its endpoints as CSV, so that
# works (etcd-io/etcd 9406).
. "$(dirname "$0")/../server.sh"

serve
ctl put a b
expect "variable" b "$(ETCDCTL_ENDPOINTS="\"http://$endpoint\"" etcdctl get a --print-value-only)"
endpoints="\"http://$endpoint\",\"http://localhost:${endpoint#*:}\""
expect "flag" b "$(etcdctl --endpoints "$endpoints" get a --print-value-only)"
