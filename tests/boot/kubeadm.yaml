# TestNode appends the ClusterConfiguration of docs/operators/kubernetes.md to the last document.
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint: {advertiseAddress: 10.0.0.11}
nodeRegistration: {taints: []}
---
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
clusterDNS: [10.0.0.10]
# These save time under emulation, or give more of it.
cgroupDriver: cgroupfs
localStorageCapacityIsolation: false
makeIPTablesUtilChains: false
runtimeRequestTimeout: 10m
---
kubernetesVersion: v1.34.0
encryptionAlgorithm: ECDSA-P256
# The API server runs outside of the machines.
controlPlaneEndpoint: 10.0.0.10:6443
featureGates: {ControlPlaneKubeletLocalMode: false}
