# Values of Bitnami's etcd chart that have no effect here, and why. The notes name those that a release sets.
ignored:
  customLivenessProbe: livenessProbe applies
  customReadinessProbe: readinessProbe applies
  customStartupProbe: startupProbe applies
  defrag: there is no CronJob; run `etcdctl defrag` to shrink the file
  diagnosticMode: the image has no shell
  disasterRecovery: see archive
  global.security.allowInsecureImages: any registry is accepted
  initialClusterState: members find out by themselves
  initialClusterToken: a new cluster gets a random ID
  kubeVersion: the objects are the same for all versions
  maxProcs: it is a setting of Go
  metrics.podMonitor: see metrics.serviceMonitor
  metrics.useSeparateEndpoint: pods always have the port containerPorts.metrics
  nodeAffinityPreset: see affinity
  persistentVolumeClaimRetentionPolicy: claims are never deleted
  preUpgradeJob: members leave by themselves
  removeMemberOnContainerTermination: a member keeps its place when its pod stops
  service.nodePorts.metrics: only the headless Service has this port
  service.nodePorts.peer: only the headless Service has this port
  service.nodePorts.peerPort: only the headless Service has this port
  service.peerPort: only the headless Service has this port
  service.ports.metrics: only the headless Service has this port
  service.ports.peer: only the headless Service has this port
  service.metricsPortNameOverride: the port is named metrics
  startFromSnapshot: see init
  usePasswordFiles: the password is always in a file
  volumePermissions: see podSecurityContext.fsGroup

# The sizes of resourcesPreset.
presets:
  nano: {requests: {cpu: 100m, memory: 128Mi}, limits: {cpu: 150m, memory: 192Mi}}
  micro: {requests: {cpu: 250m, memory: 256Mi}, limits: {cpu: 375m, memory: 384Mi}}
  small: {requests: {cpu: 500m, memory: 512Mi}, limits: {cpu: 750m, memory: 768Mi}}
  medium: {requests: {cpu: 500m, memory: 1Gi}, limits: {cpu: 750m, memory: 1536Mi}}
  large: {requests: {cpu: "1", memory: 2Gi}, limits: {cpu: 1500m, memory: 3Gi}}
  xlarge: {requests: {cpu: "1", memory: 3Gi}, limits: {cpu: "3", memory: 6Gi}}
  2xlarge: {requests: {cpu: "1", memory: 3Gi}, limits: {cpu: "6", memory: 12Gi}}
