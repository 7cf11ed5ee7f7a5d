#!/usr/bin/env bash
# package.sh FILE.deb: installs the package under a temporary root, away from the checkout, and runs what it has installed.
set -euo pipefail
package=$(realpath "$1")
root=$(mktemp -d)
mkdir -p "$root"/var/lib/dpkg/{updates,info} && touch "$root/var/lib/dpkg/status"
dpkg --root="$root" --force-depends,not-root,script-chrootless --log=/dev/null --install "$package" >/dev/null 2>&1
export ETCH_BIN=$root/usr/bin/etch
. "$(dirname "$0")/server.sh"
trap 'stop; rm -rf "$work" "$root"' EXIT
PATH=$root/usr/lib/etch/bin:$root/usr/bin:$PATH

serve
ctl put greeting hello >/dev/null
etchctl --endpoints "$endpoint" snapshot save backup.db >/dev/null 2>&1
expect "the key" hello "$(ctl get greeting --print-value-only)"
expect "the snapshot" "backup.db is whole" "$(etchutl verify backup.db)"
