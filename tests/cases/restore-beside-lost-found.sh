#!/usr/bin/env bash
# The root of an ext4 volume holds lost+found. A restore into it must work, although etcd 3.7.1 refuses it
# (clastix/kamaji-etcd 141, etcd-io/etcd 11618).
. "$(dirname "$0")/../server.sh"

serve
ctl put a b
ctl snapshot save snapshot.db
mkdir -p volume/lost+found
etcdutl snapshot restore snapshot.db --data-dir volume
[ -d volume/member ] || fail "nothing was restored"
