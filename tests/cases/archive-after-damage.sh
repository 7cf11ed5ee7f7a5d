#!/usr/bin/env bash
# A single member does not know the lease of a damaged key, so the key outlives it. A replay of the archive deletes it,
# and has other revisions from there on. A restore must not pass that off as the member's state.
. "$(dirname "$0")/../server.sh"

archive=(--archive-url "file://$work/archive" --archive-unencrypted)
restore() { rm -f restored && "$program" archive restore latest --output restored "${archive[@]}" 2>&1; }
await_base() {
  for _ in {1..1200}; do
    grep -q 'archived a base' log && return
    sleep 0.05
  done
  fail "no base is taken"
}

mkdir archive
serve "${archive[@]}" --archive-verify-interval 0
await_base
lease=$(ctl lease grant 999 | cut -d ' ' -f 2)
ctl put account balance=1 --lease "$lease"
stop
LC_ALL=C sed -i s/balance=1/balance=9/g data/member/snap/db
serve "${archive[@]}" --archive-verify-interval 0
ctl lease revoke "$lease"
for n in {3..200}; do
  ctl put other "$n"
  said=$(restore) || break
  sleep 0.1
done
[[ $said = *'the replay differs'* ]] || fail "the restore says: $said"

ctl put account new
ctl compact --physical $((n + 1))
await_base
[[ $(restore) = *"has revision $((n + 1)) "* ]] || fail "the new base is not restored"
