#!/bin/bash
# Root's shell in a booted machine. It reads commands from a serial port, and answers each with its output and its exit
# status. A zero byte ends each of the three.

# Anything can stall for seconds under emulation.
export LC_ALL=C.UTF-8 DEBIAN_FRONTEND=noninteractive ETCDCTL_COMMAND_TIMEOUT=60s ETCDCTL_DIAL_TIMEOUT=60s

# For the pages' hidden commands: the server dies, and its data is gone.
lose_disk() {
  # On a slow machine, systemd restarts the service before the stop. That restart must not count.
  systemctl kill -s KILL etch && systemctl stop etch && systemctl reset-failed etch && rm -r /var/lib/etcd
}

# scp FILE... mN:DIRECTORY, in place of SSH; link.sh has the receiver. As with scp, the copies keep their modes.
scp() {
  local to=${*: -1}
  { echo "${to#*:}" && tar c --transform 's,.*/,,' "${@:1:$#-1}"; } | socat -t 600 - "TCP:10.0.0.1${to:1:1}:22" | grep -qx copied
}

# ssh mN COMMAND, in place of SSH. link.sh has the other side, which ends its answer with a line for the exit status.
ssh() {
  local answer
  answer=$({ printf '%s\0' "${*:2}" && if [ -f /dev/stdin ]; then cat; fi; } | socat -t 600 - "TCP:10.0.0.1${1:1:1}:23")
  printf '%s' "${answer%status *}"
  [[ $answer == *'status 0' ]]
}

until [ -e /dev/vport0p1 ]; do sleep 0.1; done
exec 3<>/dev/vport0p1
while IFS= read -r -d '' -u 3 command; do
  eval "$command" >/run/output 2>&1 </dev/null 3>&-
  status=$?
  printf '%s\0%s\0' "$(</run/output)" "$status" >&3
done
