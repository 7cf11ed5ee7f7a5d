#!/usr/bin/env bash
# Archives that released commits wrote must restore. The values below are what the live member had.
# archive-N.tar.xz has an encrypted archive of the format N in the directory `a`, and its key.
# archive-COMMIT.tar.xz has an unencrypted archive of that commit in the directory `archive`.
archives=$(cd "$(dirname "$0")" && pwd)
. "$(dirname "$0")/../server.sh"

archive() { "$program" archive "$@" "${archive_flags[@]}"; }
root() { ctl --user root:secret "$@"; }

# unpack NAME: makes archive-NAME.tar.xz the archive that the other functions use.
unpack() {
  sample=archive-$1
  mkdir "$sample"
  tar -xJf "$archives/$sample.tar.xz" -C "$sample" --no-same-owner
  if [ -e "$sample/key" ]; then
    archive_flags=(--archive-url "file://$PWD/$sample/a" --archive-key-file "$sample/key")
  else
    archive_flags=(--archive-url "file://$PWD/$sample/archive" --archive-unencrypted)
  fi
}

# serve_restored MOMENT [FLAG]: replaces the server with one that has the archive's data of this moment.
serve_restored() {
  stop
  rm -rf data restored.db
  archive restore "$@" --output restored.db >/dev/null
  etcdutl snapshot restore restored.db --data-dir data --initial-cluster "default=$peer_url" \
    --initial-advertise-peer-urls "$peer_url" >log 2>&1
  serve
}

# check_keys MOMENT REVISION SHA256-OF-KEYS-AND-VALUES
check_keys() {
  serve_restored "$1" --keep-revision
  expect "$sample, $1: revision" "\"Revision\" : $2" "$(root get x -w fields | grep '^"Revision"')"
  expect "$sample, $1: keys and values" "$3  -" "$(root get --prefix '' | sha256sum)"
  expect "$sample, $1: leases" 1 "$(root lease list | grep -c '^[0-9a-f]*$')"
}

# Prints the keys with their revisions and leases, and then the leases, the users and the roles.
state() {
  local lease user
  root get --prefix '' -w json | sed 's/.*"kvs"://'
  for lease in $(root lease list | tail -n +2 | LC_ALL=C sort); do root lease timetolive "$lease" | cut -d, -f1; done
  for user in $(root user list); do root user get "$user"; done
  root role list
  root role get shop
}

# check_state MOMENT PASSWORD-OF-app SHA256-OF-STATE
check_state() {
  serve_restored "$1"
  expect "$sample, $1: state" "$3  -" "$(state | sha256sum)"
  ctl --user "app:$2" get /shop/item0 >/dev/null || fail "$sample, $1: the user app cannot read"
  ! ctl get /shop/item0 >/dev/null 2>&1 || fail "$sample, $1: authentication is off"
}

unpack 1
for timeline in 1 2; do archive verify --all --timeline $timeline >/dev/null; done
check_keys rev:24 24 0385db324f7f317cf775d7a9a94292b1c88c0232d7914c0900a76412e8da286b
check_keys 2026-12-28T04:45:02.885Z 24 0385db324f7f317cf775d7a9a94292b1c88c0232d7914c0900a76412e8da286b
check_keys latest 1000000071 4f4cf420f5b641d124f389bf7d040d84d779c2ec5c19dd3ec1940623691ff0ea

# One base and 18 segments, with users, roles, leases, a transaction, a compaction and a changed password.
unpack f3fb951c
archive verify --all >/dev/null
check_state 2026-12-29T02:49:04.887Z first d646ab00c1e9253d377a4effbf823956a857cc84b41902d70fcdcf550b5f809f
check_state latest second 3995e4e6e1e20fe9428d349f384c98c231923e2442664fc738bc686a746b7c9f

# These archives end with the same data as the directories of their commits in open.sh.
unpack 29a3b2b7
archive verify --all >/dev/null
check_keys latest 46 48a9179574f4025ee95105d451c12fd8229b299bbf8d1b7e7955c20fa0258d8b

unpack 0741c1f4
archive verify --all >/dev/null
check_keys latest 1800000000047 1c4a5d3f7b9575ce207979626d0c167c9aa0cc47a9783252ef751af1ad49699f

for commit in 87f43eee 366f263a 7653423e 370915f1 b32aff51 696588d6; do
  unpack $commit
  archive verify --all >/dev/null
  check_keys latest 44 533fdc11f398c4b71d0071361cf58cb7f9a8652d7884edec7672c239b3e89656
done
