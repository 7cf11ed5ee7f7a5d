#!/usr/bin/env bash
# An "archive restore" that fails in its last steps must leave no output, which would block the next attempt.
archives=$(cd "$(dirname "$0")/../compat" && pwd)
. "$(dirname "$0")/../server.sh"

tar -xJf "$archives/archive-f3fb951c.tar.xz" --no-same-owner
restore() { "$program" archive restore latest --output restored.db --archive-url "file://$PWD/archive" --archive-unencrypted; }

if restore >/dev/full 2>log; then fail "the report cannot have been written"; fi
grep -q 'write /dev/stdout' log || fail "it has failed for another reason"
restore >/dev/null 2>log || fail "the second attempt fails"
