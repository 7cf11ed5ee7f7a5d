#!/bin/bash
# One machine of TestManual, whose files are below $MACHINE. For each line of its input it runs $MACHINE/command, with
# the output in $MACHINE/output, and prints the exit status. The functions stand in for commands that need root.
# shellcheck disable=SC1091,SC2317  # The commands that it reads call the functions.

# The servers and proxies that were started with `&` and are not known to be ready: process ID and log.
starting=()

await_ready() {
  local ready='ready to serve client requests|ready to proxy client requests|started gRPC proxy'
  until grep -qsE "$ready" "$2"; do
    kill -0 "$1" 2>/dev/null || { tail -n 5 "$2"; return 1; }
    sleep 0.05
  done
}

# The services `etch`, as in packaging/etch.service, and `etcd`, as in Debian's package.
systemctl() {
  local unit=${*: -1}
  case "$1 $2" in
    'start '* | 'enable --now') start_service "$unit" "$@" ;;
    'stop '* | 'disable --now') stop_service "$unit" ;;
    'restart '*) stop_service "$unit" && start_service "$unit" "$@" ;;
    *) return 1 ;;
  esac
}

start_service() {
  kill -0 "${services[$1]}" 2>/dev/null && return
  mkdir -p "$MACHINE/var/lib/etcd"
  : >"$MACHINE/journal"
  (
    set -a
    ETCD_DATA_DIR=$MACHINE/var/lib/etcd
    [[ $1 == etcd ]] && ETCD_DATA_DIR+=/default
    export ETCD_BCRYPT_COST=4
    . "$MACHINE/etc/default/etcd"
    exec "$1"
  ) >>"$MACHINE/journal" 2>&1 &
  services[$1]=$!
  [[ $* == *--no-block* ]] || await_ready $! "$MACHINE/journal"
}

stop_service() {
  kill "-${2:-TERM}" "${services[$1]}" 2>/dev/null && wait "${services[$1]}" 2>/dev/null
  return 0
}

# The log since the last start.
journalctl() { cat "$MACHINE/journal"; }

hostname() { basename "$MACHINE"; }

# There is no user `etcd` here, but the path must exist.
chown() { ls "${*: -1}" >/dev/null; }

scp() {
  local word words=()
  for word in "$@"; do
    case $word in
      *:/*) words+=("$MACHINE/../${word%%:*}${word#*:}") ;;
      *:*) words+=("$MACHINE/../${word%%:*}/root/${word#*:}") ;;
      *) words+=("$word") ;;
    esac
  done
  cp "${words[@]}"
}

# For the pages' hidden commands: the machine fails, and its data is gone.
lose_disk() {
  stop_service etch KILL
  rm -r "$MACHINE/var/lib/etcd"
}

# For the same: the member starts anew from this snapshot.
restore_from() {
  . "$MACHINE/etc/default/etcd"
  rm -r "$MACHINE/var/lib/etcd"
  etchutl snapshot restore "$1" --data-dir "$MACHINE/var/lib/etcd" --name "$ETCD_NAME" \
    --initial-cluster "$ETCD_INITIAL_CLUSTER" --initial-advertise-peer-urls "$ETCD_INITIAL_ADVERTISE_PEER_URLS"
}

# The default ports are not free here. A server's flags and etchctl's variable name others, unless the page does.
with_free_ports() {
  local url=http://127.0.0.1:$CLIENT_PORT
  if [[ $1 =~ ^etch(\ --.*)?$ && $1 != *--listen-client-urls* ]]; then
    echo "$1 --listen-client-urls $url --advertise-client-urls $url --listen-peer-urls http://127.0.0.1:$PEER_PORT"
  else
    echo "$1"
  fi
}

run_command() {
  local command log started
  command=$(<"$MACHINE/command")
  if [[ $command == *' &' ]]; then
    log=$(mktemp -p "$MACHINE")
    eval "ETCD_BCRYPT_COST=4 $(with_free_ports "${command% &}") >$log 2>&1 &"
    # A member with --auto-join is not ready before `cluster init`.
    [[ $command == etchctl* || $command == *--auto-join* ]] || starting+=("$! $log")
    return
  fi
  # Not sooner, since a member is ready only when others have started too.
  for started in "${starting[@]}"; do await_ready "${started%% *}" "${started#* }" || return; done
  starting=()
  if [[ $command == *--endpoints* && $ETCDCTL_ENDPOINTS == "$default_endpoint" ]]; then
    (unset ETCDCTL_ENDPOINTS && eval "$command")
  else
    eval "$command"
  fi
}

declare -A services
default_endpoint=127.0.0.1:$CLIENT_PORT
# Anything can stall for seconds on a busy machine.
export ETCDCTL_ENDPOINTS=$default_endpoint ETCDCTL_COMMAND_TIMEOUT=30s
while read -r; do
  run_command >"$MACHINE/output" 2>&1 </dev/null
  echo $?
done
