#!/usr/bin/env bash
# Under etch's own names, a command fails instead of ignoring a part of its input. As `etcdctl`, it ignores that part.
. "$(dirname "$0")/../server.sh"

ln -s "$program" bin/etchctl
# The tools warn of variables that they do not know.
unset ETCDCTL_BIN ETCDCTL_3_4_BIN
export ETCDCTL_ENDPOINTS=$endpoint
serve --unsafe-no-fsync --bcrypt-cost 4

state() { etchctl get '' --prefix -w json && etchctl auth status; }

# accepted INPUT ARGUMENT...: etchctl succeeds without a message.
accepted() {
  printf '%b' "$1" >input
  etchctl "${@:2}" <input >/dev/null 2>errors || fail "${*:2}: $(cat errors)"
  expect "messages of ${*:2}" '' "$(cat errors)"
}

# refused STATUS MESSAGE INPUT ARGUMENT...: etchctl fails with this message, and changes nothing.
refused() {
  printf '%b' "$3" >input
  local before status=0
  before=$(state)
  timeout 60 etchctl "${@:4}" <input >/dev/null 2>errors || status=$?
  expect "status of ${*:4}" "$1" "$status"
  grep -qF -- "$2" errors || fail "${*:4}: no '$2' in: $(cat errors)"
  expect "state after ${*:4}" "$before" "$(state)"
}

# Like `refused`, and etcdctl succeeds with the same input.
surplus() {
  refused "$@"
  etcdctl "${@:4}" <input >/dev/null 2>errors || fail "etcdctl ${*:4}: $(cat errors)"
}

accepted '' put a 'hello world'
surplus 128 'put quotes around the value of "a"' '' put a hello world
expect "the value that etcdctl has stored" hello "$(etchctl get a --print-value-only)"
surplus 128 'got 3 keys' '' get x y z
refused 128 'got 3 keys' '' watch x y z
refused 128 'got 3 keys' 'watch x y z\n' watch -i
refused 128 'takes no arguments' '' watch -i x
for command in defrag 'lease list' 'member list' 'endpoint health' 'endpoint status' 'endpoint hashkv' version; do
  read -ra words <<<"$command"
  surplus 1 'unknown command "other"' '' "${words[@]}" other
done

accepted 'mod("a") > "0"\n\nput a "x y"\n\nget a\n\n\n \n' txn
surplus 128 'put quotes around the value of "a"' '\nput a {"x": 1}\n\n\n' txn
surplus 128 'got 3 keys' '\nget x y z\n' txn
surplus 3 'a quote is not closed' '\nput a "open\n' txn
surplus 3 'text follows the comparison of "a"' 'mod("a") > "0" && mod("b") > "0"\n\nput a 1\n' txn
surplus 3 'text follows the third block' 'create("b") = "0"\n\n\nput b 1\n\n\nget b\n\n' txn
# The third block ends exactly with the first 8 KiB, which are read at once.
surplus 3 'text follows the third block' "\nput a $(printf %08182d 0)\n\n\nput b 1\n" txn

accepted '' role add r
accepted '' role grant-permission r read a c
surplus 128 'got 3 keys' '' role revoke-permission r a c d
surplus 128 'got 3 keys' '' role grant-permission r read a c d
surplus 128 'with an empty key' '' role grant-permission r read '' z
accepted 'word\n' user add ann --interactive=false
accepted 'my pass phrase\nmy pass phrase\n' user passwd ann
surplus 3 'must be one word' 'my pass phrase\n' user passwd ann --interactive=false
surplus 3 'cannot read the password' 'caf\xe9\n' user add bob --interactive=false
surplus 128 'excludes --new-user-password' '' user add eve --no-password --new-user-password word

# A pipe that stays open does not delay the transaction.
mkfifo pipe
exec 3<>pipe
printf '\nput a 2\n\n\n' >&3
expect "an open pipe" $'SUCCESS\n\nOK' "$(timeout 60 etchctl txn <pipe 2>&1)"
