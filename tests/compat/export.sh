#!/usr/bin/env bash
# Exports of released commits must import. export-N.jsonl has all fields of version N of the format, and
# export-COMMIT.jsonl.xz was written by that commit. The hashes below are of the keys and values of the exported cluster.
exports=$(cd "$(dirname "$0")" && pwd)
. "$(dirname "$0")/../server.sh"

# check FILE SHA256-OF-KEYS-AND-VALUES
check() {
  xz --decompress --stdout --force "$exports/$1" >export.jsonl
  serve --name default
  ctl import export.jsonl --leases=permanent >/dev/null
  expect "$1: keys and values" "$2  -" "$(ctl get --prefix '' | sha256sum)"
  stop
  rm -r data
}

check export-1.jsonl "$(printf 'a/binary\n\0\377\na/leased\n\na/text\n"ü😀"\r\n\na/\377\nx\n' | sha256sum | cut -c -64)"
check export-29a3b2b7.jsonl.xz 48a9179574f4025ee95105d451c12fd8229b299bbf8d1b7e7955c20fa0258d8b
check export-0741c1f4.jsonl.xz 1c4a5d3f7b9575ce207979626d0c167c9aa0cc47a9783252ef751af1ad49699f
check export-87f43eee.jsonl.xz 533fdc11f398c4b71d0071361cf58cb7f9a8652d7884edec7672c239b3e89656
check export-366f263a.jsonl.xz 533fdc11f398c4b71d0071361cf58cb7f9a8652d7884edec7672c239b3e89656
check export-7653423e.jsonl.xz 533fdc11f398c4b71d0071361cf58cb7f9a8652d7884edec7672c239b3e89656
check export-370915f1.jsonl.xz 533fdc11f398c4b71d0071361cf58cb7f9a8652d7884edec7672c239b3e89656
check export-b32aff51.jsonl.xz 533fdc11f398c4b71d0071361cf58cb7f9a8652d7884edec7672c239b3e89656
check export-696588d6.jsonl.xz 533fdc11f398c4b71d0071361cf58cb7f9a8652d7884edec7672c239b3e89656
