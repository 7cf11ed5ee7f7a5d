#!/usr/bin/env bash
# `put` and `txn` ignore some input, as etcdctl does. Under etch's own names they warn, and nothing else changes.
. "$(dirname "$0")/../server.sh"

ln -s "$program" bin/etchctl
# The tools warn of variables that they do not know.
unset ETCDCTL_BIN ETCDCTL_3_4_BIN
export ETCDCTL_ENDPOINTS=$endpoint
serve --unsafe-no-fsync

# check WARNING INPUT ARGUMENT...: etchctl prints this warning, or none, and the same output as etcdctl.
check() {
  printf '%b' "$2" >input
  local quiet loud
  quiet=$(etcdctl "${@:3}" <input 2>&1)
  loud=$(etchctl "${@:3}" <input 2>errors)
  expect "output of ${*:3}" "$quiet" "$loud"
  expect "warning of ${*:3}" "${1:+Warning: ignoring $1}" "$(cut -d . -f 1 errors)"
}

check '' '' put a 'hello world'
check 'the words after the first word of the value of "a"' '' put a hello world
expect "the stored value" hello "$(etchctl get a --print-value-only)"
check '' 'mod("a") > "0"\n\nput a "x y"\n\nget a\n\n\n \n' txn
check 'the words after the first word of the value of "a"' '\nput a {"x": 1}\n\n\n' txn
check 'the words after the second key of a get' '\nget x y z\n' txn
check 'the text after the comparison of "a"' 'mod("a") > "0" && mod("b") > "0"\n\nput a 1\n' txn
check 'the input after the third block' 'create("b") = "0"\n\n\nput b 1\n\n\nget b\n\n' txn
# The third block ends exactly with the first 8 KiB, which are read at once.
check 'the input after the third block' "\nput a $(printf %08182d 0)\n\n\nput b 1\n" txn

# A pipe that stays open does not delay the transaction.
mkfifo pipe
exec 3<>pipe
printf '\nput a 2\n\n\n' >&3
expect "an open pipe" $'SUCCESS\n\nOK' "$(timeout 60 etchctl txn <pipe 2>&1)"
