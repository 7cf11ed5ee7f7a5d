#!/usr/bin/env bash
# The console's linter and type checker, then its tests in Chromium against the program in ETCH_BIN,
# or else a new build. The same tools check the manual's site.
# With the argument `lint`, the tests are left out.
set -euo pipefail
cd "$(dirname "$0")"

command -v npm >/dev/null || { echo "NOT CHECKED: the console, for there is no npm" && exit; }
[ node_modules/.package-lock.json -nt package-lock.json ] || npm ci --silent --no-audit --no-fund
npx biome check --error-on-warnings . ../../crates/server/console ../../packaging/site
npx tsc --project .
[ "${1:-}" != lint ] || exit 0

export CHROMIUM_BIN=${CHROMIUM_BIN:-$(command -v chromium || command -v chromium-browser || command -v google-chrome || true)}
[ -n "$CHROMIUM_BIN" ] || { echo "NOT CHECKED: the console in a browser, for there is no Chromium" && exit; }
. ../program.sh
status=0
out=$(node --test --test-concurrency=1 --test-reporter=tap) || status=$?
printf '%s\n' "$out"
count() { sed -n "s/^# $1 //p" <<<"$out"; }
echo "$(count pass) passed, $(($(count fail) + $(count cancelled))) failed"
exit "$status"
