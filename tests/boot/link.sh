#!/bin/bash
# link.sh ADDRESS: puts a booted machine on the link between the machines, now and at each boot. It gets no gateway.
set -euo pipefail

# The receiver for scp in shell.sh.
cat >/usr/local/bin/receive <<'EOF'
#!/bin/sh
read -r directory && tar x --touch --ignore-zeros -C "$directory" && echo copied
EOF
chmod +x /usr/local/bin/receive

cat >/etc/systemd/system/test-link.service <<EOF
[Unit]
Before=network-online.target

[Service]
ExecStartPre=modprobe -a virtio_pci virtio_net
ExecStartPre=ip address add $1/24 dev eth0
ExecStartPre=ip link set eth0 up
ExecStart=socat -t 600 TCP-LISTEN:22,fork EXEC:receive

[Install]
WantedBy=multi-user.target
EOF
systemctl enable --quiet --now test-link
