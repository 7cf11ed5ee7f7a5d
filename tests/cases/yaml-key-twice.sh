#!/usr/bin/env bash
# A configuration file that a template appends to can have a key twice. As in etcd, the last value counts.
. "$(dirname "$0")/../server.sh"

{
  config
  printf 'quota-backend-bytes: %s\n' 1000000000 2000000000
} >config.yml
start --config-file config.yml
grep -q '"quota-backend-bytes":2000000000' log || fail "the last value does not count"
