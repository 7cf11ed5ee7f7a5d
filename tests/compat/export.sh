#!/usr/bin/env bash
# Exports of released commits must import. export-N.jsonl has all fields of version N of the format.
exports=$(cd "$(dirname "$0")" && pwd)
. "$(dirname "$0")/../server.sh"

serve --name default
ctl import "$exports/export-1.jsonl" --leases=permanent >/dev/null
expect "keys and values" "$(printf 'a/binary\n\0\377\na/leased\n\na/text\n"ü😀"\r\n\na/\377\nx\n' | sha256sum)" \
  "$(ctl get --prefix '' | sha256sum)"
