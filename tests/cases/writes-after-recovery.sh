#!/usr/bin/env bash
# The usual way out of a NOSPACE alarm: compact, defragment, disarm. With any quota, the next small put must succeed.
. "$(dirname "$0")/../server.sh"

value=$(printf '%04096d' 0)
for quota in 53248 61440 73728 98304 131072 262144; do
  serve --quota-backend-bytes "$quota"
  for _ in {1..200}; do ctl put big "$value" >/dev/null || break; done
  [[ $(ctl alarm list) == *NOSPACE* ]] || fail "no alarm with a quota of $quota"
  ctl compaction --physical "$(ctl get x -w json | sed 's/.*"revision":\([0-9]*\).*/\1/')"
  ctl defrag
  ctl alarm disarm
  ctl put small x || fail "a put is still refused with a quota of $quota"
  stop
  rm -r data
done
