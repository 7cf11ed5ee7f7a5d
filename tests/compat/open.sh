#!/usr/bin/env bash
# Data directories that released commits wrote must open completely. Each archive here is named after its commit or its
# format, and holds the directory `d`; the values below are what that commit read from it.
archives=$(cd "$(dirname "$0")" && pwd)
. "$(dirname "$0")/../server.sh"

root() { ctl --user root:secret "$@"; }

# check COMMIT REVISION HASHKV SHA256-OF-KEYS-AND-VALUES OLD-REVISION OLD-VALUE [FLAG]
check() {
  mkdir data
  tar -xJf "$archives/$1.tar.xz" -C data --strip-components 1 --no-same-owner
  serve --name old --initial-cluster "old=$peer_url" "${@:7}"
  expect "$1: revision and HashKV" "$2 $3" \
    "$(root endpoint hashkv -w json | sed 's/.*"revision":\([0-9]*\).*"hash":\([0-9]*\).*/\1 \2/')"
  expect "$1: keys and values" "$4  -" "$(root get --prefix '' | sha256sum)"
  expect "$1: history" "$6" "$(root get k/3 --rev "$5" --print-value-only)"
  expect "$1: leases" 1 "$(root lease list | grep -c '^[0-9a-f]*$')"
  stop
  rm -r data
}

check e9c174e 1006 724395222 1531a09ea986943636ae73fe4f5e7d315584cd17e19fe64d62f1ea3fffd908c9 910 value-3
# A follower of three that has received a snapshot.
check cb7a86a 323 3226939562 a5eb5a001fa94cf8382868047849af372e50f687d21aa859daa8439bf9e0602b 260 value-253 \
  --force-new-cluster
# A member with --auto-join that has repaired itself, after kill -9.
check f3fb951c 64 1700095849 d6100d242037a5f7996d1a91c26938fc99468f3e4e53996b4b359f68c08bb65d 40 value-33 \
  --force-new-cluster
# The same, with row checksums.
check 29a3b2b7 46 730340047 48a9179574f4025ee95105d451c12fd8229b299bbf8d1b7e7955c20fa0258d8b 30 value-23 \
  --force-new-cluster
# A member that was restored with a raised revision and has large values, after kill -9.
check 0741c1f4 1800000000047 1866852559 1c4a5d3f7b9575ce207979626d0c167c9aa0cc47a9783252ef751af1ad49699f \
  1800000000030 value-23
# Members of three with an archive, after kill -9.
check 87f43eee 44 1143869873 533fdc11f398c4b71d0071361cf58cb7f9a8652d7884edec7672c239b3e89656 30 value-23 \
  --force-new-cluster
check 366f263a 44 1310567215 533fdc11f398c4b71d0071361cf58cb7f9a8652d7884edec7672c239b3e89656 30 value-23 \
  --force-new-cluster
check 7653423e 44 3712730239 533fdc11f398c4b71d0071361cf58cb7f9a8652d7884edec7672c239b3e89656 30 value-23 \
  --force-new-cluster
check 370915f1 44 1085577037 533fdc11f398c4b71d0071361cf58cb7f9a8652d7884edec7672c239b3e89656 30 value-23 \
  --force-new-cluster
check b32aff51 44 3309641628 533fdc11f398c4b71d0071361cf58cb7f9a8652d7884edec7672c239b3e89656 30 value-23 \
  --force-new-cluster
check 696588d6 44 3846480153 533fdc11f398c4b71d0071361cf58cb7f9a8652d7884edec7672c239b3e89656 30 value-23 \
  --force-new-cluster
check checksums-1 127 843841549 8928ea938a126fcbebc099f587dded1a9afdfa9478c810df93b9b3f723f3b047 122 value-3

# A program that no longer knew these checksums would open the sample too, as pages without any.
mkdir bare
tar -xJf "$archives/e9c174e.tar.xz" -C bare --no-same-owner
tar -xJf "$archives/checksums-1.tar.xz" --no-same-owner
[[ $(etcdutl verify bare/d) = *"60 of 60 pages have no checksums"* ]] || fail "verify hides what it has not checked"
expect "checksums-1: verify" "d is whole" "$(etcdutl verify d)"
LC_ALL=C sed -i s/balance=1/balance=9/g d/member/snap/db
! found=$(etcdutl verify d 2>&1) || fail "checksums-1: a changed byte is not found"
[[ $found = *'its key is "account"'* ]] || fail "checksums-1: the key is not named: $found"
