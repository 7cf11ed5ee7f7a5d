#!/bin/bash
# link.sh ADDRESS: puts a booted machine on the link between the machines, now and at each boot. It gets no gateway.
set -euo pipefail

# The receiver for scp in shell.sh.
cat >/usr/local/bin/receive <<'EOF'
#!/bin/sh
read -r directory && tar x --touch --ignore-zeros -C "$directory" && echo copied
EOF
# The other side of ssh in shell.sh, with the same timeouts as that shell.
cat >/usr/local/bin/execute <<'EOF'
#!/bin/bash
export ETCDCTL_COMMAND_TIMEOUT=60s ETCDCTL_DIAL_TIMEOUT=60s
IFS= read -r -d '' command && bash -c "$command" 2>&1
echo "status $?"
EOF
chmod +x /usr/local/bin/{receive,execute}

cat >/etc/systemd/system/test-link.service <<EOF
[Unit]
Before=network-online.target

[Service]
ExecStartPre=modprobe -a virtio_pci virtio_net
ExecStartPre=ip address add $1/24 dev eth0
ExecStartPre=ip link set eth0 up
ExecStart=sh -c 'socat -t 600 TCP-LISTEN:23,fork EXEC:execute & exec socat -t 600 TCP-LISTEN:22,fork EXEC:receive'

[Install]
WantedBy=multi-user.target
EOF
systemctl enable --quiet --now test-link
