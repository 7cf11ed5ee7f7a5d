#!/usr/bin/env bash
# Archives that released commits wrote must restore. archive-N.tar.xz has one of the format N in the directory `a`, and
# its key; the values below are what the live member had.
archives=$(cd "$(dirname "$0")" && pwd)
. "$(dirname "$0")/../server.sh"

tar -xJf "$archives/archive-1.tar.xz" --no-same-owner
archive() { "$program" archive "$@" --archive-url "file://$PWD/a" --archive-key-file key; }
root() { ctl --user root:secret "$@"; }

# check MOMENT REVISION SHA256-OF-KEYS-AND-VALUES
check() {
  archive restore "$1" --keep-revision --output restored.db >/dev/null
  etcdutl snapshot restore restored.db --data-dir data --initial-cluster "default=$peer_url" \
    --initial-advertise-peer-urls "$peer_url" >log 2>&1
  serve
  expect "$1: revision" "\"Revision\" : $2" "$(root get x -w fields | grep '^"Revision"')"
  expect "$1: keys and values" "$3  -" "$(root get --prefix '' | sha256sum)"
  expect "$1: leases" 1 "$(root lease list | grep -c '^[0-9a-f]*$')"
  stop
  rm -r data restored.db
}

for timeline in 1 2; do archive verify --all --timeline $timeline >/dev/null; done
check rev:24 24 0385db324f7f317cf775d7a9a94292b1c88c0232d7914c0900a76412e8da286b
check 2026-12-28T04:45:02.885Z 24 0385db324f7f317cf775d7a9a94292b1c88c0232d7914c0900a76412e8da286b
check latest 1000000071 4f4cf420f5b641d124f389bf7d040d84d779c2ec5c19dd3ec1940623691ff0ea
