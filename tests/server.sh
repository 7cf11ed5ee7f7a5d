# shellcheck shell=bash
# A server for the scripts of tests/compat. Sourced. ETCH_BIN names the program (default: target/debug/etch),
# which is then in PATH as etcd, etcdctl and etcdutl. The script runs in a temporary directory.
set -euo pipefail

fail() {
  echo "FAILED: $*" >&2
  [ ! -e log ] || tail -n 5 log >&2
  exit 1
}

program=$(realpath -e "${ETCH_BIN:-$(dirname "${BASH_SOURCE[0]}")/../target/debug/etch}")
work=$(mktemp -d)
server=
trap 'stop; rm -rf "$work"' EXIT
cd "$work"
for tool in tar xz; do
  command -v "$tool" >/dev/null || fail "$tool is not installed"
done
mkdir bin
for name in etcd etcdctl etcdutl; do ln -s "$program" "bin/$name"; done
PATH=$work/bin:$PATH

# free_port FIRST: one of 1,000 ports, below the range of outgoing connections so that it stays free.
free_port() {
  local port
  while port=$(($1 + RANDOM % 1000)) && grep -qi ":$(printf %04X "$port") " /proc/net/tcp*; do :; done
  echo "$port"
}
endpoint=127.0.0.1:$(free_port 7000)
peer_url=http://127.0.0.1:$(free_port 8000)

# serve FLAG...: starts a server on $endpoint and the directory `data`, and waits until it serves.
serve() {
  : >log
  etcd --data-dir data --listen-client-urls "http://$endpoint" --advertise-client-urls "http://$endpoint" \
    --listen-peer-urls "$peer_url" --initial-advertise-peer-urls "$peer_url" --initial-cluster "default=$peer_url" "$@" >>log 2>&1 &
  server=$!
  for _ in {1..1200}; do
    grep -q 'ready to serve client requests' log && return
    kill -0 "$server" 2>/dev/null || break
    sleep 0.05
  done
  fail "the server does not start with $*"
}

stop() {
  [ -n "$server" ] || return 0
  kill "$server" 2>/dev/null || true
  wait "$server" || true
  server=
}

export ETCDCTL_DIAL_TIMEOUT=30s ETCDCTL_COMMAND_TIMEOUT=30s
ctl() { timeout 60 etcdctl --endpoints "http://$endpoint" "$@"; }

# expect WHAT WANTED GOT
expect() { [ "$2" = "$3" ] || fail "$1: expected '$2', got '$3'"; }
