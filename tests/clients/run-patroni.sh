#!/usr/bin/env bash
# Patroni must keep its PostgreSQL primary while the member that it uses is removed and repairs itself, ROUNDS times.
# With VIA_PROXY=1 it knows only a gRPC proxy, and the member with the proxy's watches is removed.
# With VIA_REPLICAS=1 it knows only two read replicas; in each round it loses their source, and then its replica.
# With SECURE=1 the members have TLS and authentication, and Patroni has a certificate, a password and one prefix.
set -euo pipefail
. "$(dirname "$0")/lib.sh"
version=${PATRONI_VERSION:-4.1.6}

# PostgreSQL refuses to run as root, and another user may not be able to read the checkout.
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
chmod 755 "$dir"
python=$(PATH=/usr/bin:$PATH command -v python3)
python3 -m pip --python "$python" install --quiet --disable-pip-version-check --root-user-action=ignore \
  --target "$dir/python" "patroni[etcd3]==$version" psycopg2-binary idna

postgres=$(printf '%s\n' /usr/lib/postgresql/*/bin | sort -V | tail -1)
if [ ! -x "$postgres/initdb" ]; then
  micromamba create --quiet --yes --prefix "$dir/postgresql" --channel conda-forge postgresql
  postgres=$dir/postgresql/bin
fi

PYTHONPATH=$dir/python "$python" "$root/tests/clients/patroni_removals.py" "$etch" "$postgres" "$dir" "${ROUNDS:-20}"
