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

# The package brings the service and the user, and starts nothing.
apt() { [[ $1 == install && $2 == ./etch_*.deb ]] && is_installed=true; }

# The services `etch`, as in packaging/etch.service, and `etcd`, as in Debian's package.
systemctl() {
  local unit=${*: -1}
  $is_installed || { echo "Unit $unit.service not found." && return 5; }
  if [[ $unit == etcd ]] && $is_enabled; then
    [[ $1 != enable ]] || { echo "etcd.service is an alias of etch.service." && return 1; }
    unit=etch
  fi
  case "$1 $unit" in
    'enable etch') is_enabled=true ;;
    'disable etch') is_enabled=false ;;
  esac
  case "$1 $2" in
    'start '* | 'enable --now') start_service "$unit" "$@" ;;
    'enable -q') ;;
    'stop '* | 'disable --now') stop_service "$unit" ;;
    'restart '*) stop_service "$unit" && start_service "$unit" "$@" ;;
    *) echo "machine.sh has no stand-in for: systemctl $*" && return 1 ;;
  esac
}

# A service that runs is left alone, and keeps its old settings.
start_service() {
  if ! kill -0 "${services[$1]}" 2>/dev/null; then
    mkdir -p "$MACHINE/var/lib/etcd"
    rm -f "$MACHINE/$1.pid"
    supervise "$1" >/dev/null 2>&1 &
    services[$1]=$!
    until [ -s "$MACHINE/$1.pid" ]; do sleep 0.01; done
  fi
  [[ $* == *--no-block* ]] || await_ready "$(<"$MACHINE/$1.pid")" "$MACHINE/$1.log"
}

# Runs a service until SIGTERM. That of etch starts again a second after a failure.
supervise() {
  local settings
  trap 'kill $!; wait; exit' TERM
  while :; do
    mapfile -t settings < <(service_environment "$1")
    : >"$MACHINE/$1.log"
    env -i -C / "PATH=$PATH" "${settings[@]}" "$1" >>"$MACHINE/$1.log" 2>&1 &
    echo $! >"$MACHINE/$1.pid"
    if wait $! || [[ $1 == etcd ]]; then return; fi
    sleep 1 &
    wait $!
  done
}

# A service has none of the shell's variables, and systemd expands nothing in the file of settings.
service_environment() {
  local file=$MACHINE/etc/default/etcd name url
  name=$(hostname)
  url=http://127.0.0.1${name#m}
  printf '%s\n' ETCD_BCRYPT_COST=4 "ETCD_DATA_DIR=$MACHINE/var/lib/etcd"
  [[ $1 == etch ]] || printf '%s\n' "ETCD_NAME=$name" "ETCD_DATA_DIR=$MACHINE/var/lib/etcd/default"
  if [ -e "$file" ]; then
    # Such a member goes by its host name, which is the same for all machines here.
    if grep -qE '^ETCD_AUTO_JOIN(=true|_FILE=)' "$file"; then echo "ETCD_NAME=$name"; fi
    # The test translates paths and addresses only in commands, and `etch certs` writes settings too.
    sed -nE -e "s|=/etc/|=$MACHINE/etc/|" \
      -e "s|//0.0.0.0:2379|${url#http:}:$CLIENT_PORT|; s|//0.0.0.0:9379|${url#http:}:$METRICS_PORT|" \
      -e 's/^(\w+)="(.*)"$/\1=\2/; /^\w+=/p' "$file"
  else
    # The default ports are not free here.
    printf '%s\n' ETCD_{LISTEN,ADVERTISE}_CLIENT_URLS="http://127.0.0.1:$CLIENT_PORT" "ETCD_LISTEN_PEER_URLS=http://127.0.0.1:$PEER_PORT"
  fi
}

stop_service() {
  kill "${services[$1]}" 2>/dev/null && wait "${services[$1]}"
  services[$1]=
}

hostname() { basename "$MACHINE"; }

# Owners stay as they are, but the path must exist, and the package must have made the user.
chown() { $is_installed && ls "${*: -1}" >/dev/null; }

install() {
  local words=" $*"
  # shellcheck disable=SC2086  # The paths of the pages have no spaces.
  $is_installed && command install ${words/ -o etcd -g etcd/}
}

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

# Asks the test to run the command in the shell of the other machine, which knows that machine's services.
ssh() {
  local remote=${MACHINE%/*}/$1 command=${*:2} status
  if [ -f /dev/stdin ]; then
    cat >"$remote/input"
    command="{ $command; } <$remote/input"
  fi
  printf '%s\n' "${command//"$MACHINE"/$remote}" >"$remote/command"
  echo "ssh $1" >&3
  read -r -u 4 status
  cat "$remote/output"
  return "$status"
}

# For the pages' hidden commands: the machine fails, and its data is gone.
lose_disk() {
  kill -KILL "$(<"$MACHINE/etch.pid")"
  # Only its parent can wait until it has ended and its ports are free.
  stop_service etch
  rm -r "$MACHINE/var/lib/etcd"
}

# For the same: the member starts anew from this snapshot.
restore_from() {
  . "$MACHINE/etc/default/etcd"
  rm -r "$MACHINE/var/lib/etcd"
  etchutl snapshot restore "$1" --data-dir "$MACHINE/var/lib/etcd" --name "$ETCD_NAME" --bump-revision 0 \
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
is_installed=false is_enabled=false
default_endpoint=127.0.0.1:$CLIENT_PORT
# Anything can stall for seconds on a busy machine.
export ETCDCTL_ENDPOINTS=$default_endpoint ETCDCTL_COMMAND_TIMEOUT=30s
# The connection to the test, for ssh.
exec 3>&1 4<&0
while read -r; do
  run_command >"$MACHINE/output" 2>&1 </dev/null
  echo $?
done
