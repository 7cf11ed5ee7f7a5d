#!/bin/bash
# node.sh NUMBER: prepares the booted machine 10.0.0.NUMBER for kubeadm, as Kubernetes' packages and a network add-on do.
set -euo pipefail

ln -s /mnt/kube{adm,let} /usr/bin/
modprobe -a overlay veth nf_conntrack
echo 1 >/proc/sys/net/ipv4/ip_forward
touch /etc/resolv.conf
# kubeadm needs a default route. It ends in the test's network namespace.
ip route add default via 10.0.0.10

mkdir -p /etc/cni/net.d
cat >/etc/cni/net.d/pods.conflist <<END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [
  {"type": "ptp", "ipam": {"type": "host-local", "subnet": "10.244.$1.0/24", "routes": [{"dst": "0.0.0.0/0"}]}}]}
END

cat >/etc/containerd/config.toml <<'END'
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:1"
stats_collect_period = 600
cni.bin_dir = "/mnt"
[timeouts]
"io.containerd.timeout.shim.cleanup" = "60s"
"io.containerd.timeout.shim.shutdown" = "60s"
"io.containerd.timeout.task.state" = "60s"
END

cat >/etc/systemd/system/kubelet.service <<'END'
[Service]
Environment=GOGC=400
EnvironmentFile=/var/lib/kubelet/kubeadm-flags.env
ExecStart=kubelet --config=/var/lib/kubelet/config.yaml --kubeconfig=/etc/kubernetes/kubelet.conf \
  --bootstrap-kubeconfig=/etc/kubernetes/bootstrap-kubelet.conf --housekeeping-interval=60s $KUBELET_KUBEADM_ARGS
Restart=always
CPUSchedulingPolicy=batch
END

# The API server's timeouts run in real time, so its store goes before the kubelet.
systemctl set-property system.slice CPUWeight=20
systemctl start containerd
for archive in /mnt/{pause,etch-*}-image.tar; do ctr -n k8s.io images import "$archive"; done
