# Values that Bitnami's etcd chart has too have its names, so that `helm upgrade` can replace it. Others of its values are
# named in the notes as without effect, or refused. See docs/operators/helm.md and docs/operators/helm-from-bitnami.md.

image:
  # `localhost/etch` is the name of an image that was loaded from a file. Copy it to your registry, and name that.
  registry: localhost
  repository: etch
  # Default: the chart's appVersion.
  tag: ""
  digest: ""
  pullPolicy: IfNotPresent
  # Names of Secrets.
  pullSecrets: []

# The number of pods. When you lower it, a hook removes the members before their pods go.
replicaCount: 3
# The number of pods, from the first, that are members. Default: replicaCount. To shrink without hooks, lower this first.
members: null

# Pods that serve clients from a copy and are no members, behind the Service RELEASE-etcd-replicas. See docs/operators/replicas.md.
readReplicas:
  count: 0
  # Default: those of the members.
  resources: {}

# The objects are named RELEASE-etcd.
nameOverride: ""
fullnameOverride: ""
namespaceOverride: ""
clusterDomain: cluster.local
commonLabels: {}
commonAnnotations: {}
# Whether pods are also selected by app.kubernetes.io/component. False after Bitnami's chart before 9.0.0.
selectByComponent: true
# Labels of the selector. Default: the name and instance in that of the existing StatefulSet, or else the release's.
selectorLabels: {}

# The Job that creates the cluster, if the release has never had one.
init:
  # With a tool that uses `helm template`, such as Argo CD, set this to false once the cluster exists.
  enabled: true
  # Begin with the data of the archive at this moment, such as `latest`.
  fromArchive: ""
  # The timeline of that moment, if the archive has several histories.
  timeline: 0
  # The restored cluster replaces members at other addresses, such as a release with another name, and may write to
  # their archive. For a practice restore, set archive.readOnly instead.
  confirmMove: false
  # Begin without data, although the archive has some. The cluster then has no backup until archive.url is new.
  empty: false
  # For the pods of all Jobs. They also get podLabels and podAnnotations.
  podLabels: {}
  podAnnotations: {}
  resources:
    requests: {cpu: 10m, memory: 32Mi}
    limits: {cpu: 250m, memory: 128Mi}

auth:
  rbac:
    # Create the cluster with authentication on. Members need root's password to repair themselves.
    create: true
    # With each upgrade, run a Job that fails unless authentication is on, with this password.
    check: true
    # Default: that in the existing Secret RELEASE-etcd, or else a random one. With volumes, `helm uninstall` keeps that Secret.
    rootPassword: ""
    existingSecret: ""
    # Default: etcd-root-password.
    existingSecretPasswordKey: ""
  token:
    enabled: true
    # jwt or simple.
    type: jwt
    privateKey:
      # Default: the existing Secret RELEASE-etcd-jwt-token, or else a new key. With `helm template`, give your own.
      existingSecret: ""
      filename: jwt-token.pem
    signMethod: RS256
    ttl: 10m
  # TLS for clients. The certificate needs the names *.RELEASE-etcd-headless.NAMESPACE.svc.cluster.local and those of
  # the Service. For a Secret of cert-manager, the files are tls.crt, tls.key and ca.crt.
  client:
    secureTransport: false
    useAutoTLS: false
    existingSecret: ""
    # Demand certificates of clients. The server's own must then be valid for a client too.
    enableAuthentication: false
    certFilename: cert.pem
    certKeyFilename: key.pem
    # As with etcd, clients then need a certificate of this CA. Default with enableAuthentication: ca.crt.
    caFilename: ""
  # The same between members.
  peer:
    # Default: true for a new release, or else what the release has. With `helm template`, the default is false.
    secureTransport: null
    useAutoTLS: false
    # Default: the chart generates a certificate, and ignores the next four values. With `helm template`, give your own.
    existingSecret: ""
    enableAuthentication: false
    certFilename: cert.pem
    certKeyFilename: key.pem
    caFilename: ""

# Continuous backup. Other settings, such as ETCD_ARCHIVE_RETENTION, go into extraEnvVars.
archive:
  # s3://BUCKET/PREFIX, or file:///DIRECTORY in a volume of extraVolumes.
  url: ""
  # Only restore from it, and make no backup: for a practice restore.
  readOnly: false
  # For a store without conditional puts, such as Google Cloud Storage. Only with replicaCount: 1.
  singleWriter: false
  # A Secret with the key `archive.key`, from age-keygen. Keep a copy outside of Kubernetes.
  keySecret: ""
  unencrypted: false
  # A Secret with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. Not needed with a web identity.
  credentialsSecret: ""
  # Ask the cloud's metadata address for credentials.
  instanceCredentials: false
  region: ""
  endpoint: ""

# The console listens on the pod's loopback address, for `kubectl port-forward`.
console:
  enabled: false

metrics:
  # Annotate the pods for Prometheus' own discovery.
  enabled: false
  podAnnotations: {}
  # These two need the Prometheus Operator.
  serviceMonitor:
    enabled: false
    interval: 30s
    additionalLabels: {}
  # etch's alerts, unless `rules` has others. They cover all releases, so enable them in one.
  prometheusRule:
    enabled: false
    namespace: ""
    additionalLabels: {}
    rules: []

autoCompactionMode: ""
# How much history stays. 0 keeps all of it. Default: 1h if the release was new with chart 0.9.0 or later, or else 0.
# With `helm template`, the default is 0.
autoCompactionRetention: ""
logLevel: info
# Each flag of the server has a variable: {name: ETCD_QUOTA_BACKEND_BYTES, value: 4Gi}.
extraEnvVars: []
extraEnvVarsCM: ""
extraEnvVarsSecret: ""

containerPorts:
  client: 2379
  peer: 2380
  metrics: 9090
  console: 2382

service:
  enabled: true
  type: ClusterIP
  clusterIP: ""
  ports:
    client: 2379
  nodePorts:
    client: ""
  clientPortNameOverride: ""
  peerPortNameOverride: ""
  extraPorts: []
  externalTrafficPolicy: ""
  sessionAffinity: ""
  sessionAffinityConfig: {}
  loadBalancerIP: ""
  loadBalancerClass: ""
  loadBalancerSourceRanges: []
  externalIPs: []
  annotations: {}
  headless:
    annotations: {}

networkPolicy:
  # By default, the policy RELEASE-etcd-peer-port opens the peer port only to the release's own pods and extraIngress, and
  # leaves the other ports open. With true, the policy RELEASE-etcd also closes the ports that the chart does not use.
  # That policy is the default if the release has it, or if one of the next two values is false. With false, there is none.
  # Beside a policy of your own that selects the members, the chart adds one only with allowExternal: false.
  enabled: null
  # If false, only these reach the client port: members, the chart's Jobs, pods with the label
  # RELEASE-etcd-client=true, and those of ingressNS*. The metrics port is open to all with metrics.enabled or a ServiceMonitor.
  allowExternal: true
  # If false, members reach only DNS, each other and extraEgress, which must then have the archive's store.
  # Default: as in the existing policy, or else true.
  allowExternalEgress: null
  ingressNSMatchLabels: {}
  ingressNSPodMatchLabels: {}
  extraIngress: []
  extraEgress: []

# Kubernetes allows no change of these after the installation. Volumes are never deleted by the chart.
persistence:
  enabled: true
  storageClass: ""
  accessModes: [ReadWriteOnce]
  size: 8Gi
  annotations: {}
  labels: {}
  selector: {}
podManagementPolicy: Parallel
extraVolumeClaimTemplates: []

# A member takes its memory limit from the container's.
resources:
  requests: {cpu: 100m, memory: 128Mi}
# none, or a size of files/bitnami.yaml. It applies unless `resources` is changed. Default: what the pods had before a move
# from Bitnami's chart, or else none.
resourcesPreset: ""

# These satisfy the Pod Security profile `restricted`. Without them, the user is still 1001. On OpenShift the user and the
# groups are left out, as global.compatibility.openshift.adaptSecurityContext says: auto, force or disabled.
podSecurityContext:
  enabled: true
  fsGroup: 1001
  fsGroupChangePolicy: OnRootMismatch
containerSecurityContext:
  enabled: true
  runAsUser: 1001
  runAsGroup: 1001
  runAsNonRoot: true
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
  seccompProfile:
    type: RuntimeDefault

# A start reads the whole database, and answers no probe meanwhile. This allows half an hour.
startupProbe:
  enabled: true
  periodSeconds: 2
  timeoutSeconds: 2
  failureThreshold: 900
livenessProbe:
  enabled: true
  periodSeconds: 10
  timeoutSeconds: 10
  failureThreshold: 6
readinessProbe:
  enabled: true
  periodSeconds: 3
  timeoutSeconds: 5
  failureThreshold: 3

# For RollingUpdate, the default of rollingUpdate.partition is 0.
updateStrategy:
  type: RollingUpdate
pdb:
  create: true
  # With one pod, this default allows its eviction.
  minAvailable: 51%
  # It takes the place of minAvailable.
  maxUnavailable: ""
serviceAccount:
  create: true
  name: ""
  annotations: {}
  labels: {}
  automountServiceAccountToken: false
automountServiceAccountToken: false

# soft, hard or "": whether members avoid each other's nodes, unless `affinity` is given.
podAntiAffinityPreset: soft
affinity: {}
nodeSelector: {}
tolerations: []
topologySpreadConstraints: []
priorityClassName: ""
schedulerName: ""
runtimeClassName: ""
hostAliases: []
shareProcessNamespace: false
# The longest time for which a stopping pod sends its clients away gradually (--drain-timeout).
# Default: 20. A single read replica does not drain.
drainTimeoutSeconds: null
# Default: drainTimeoutSeconds plus 20.
terminationGracePeriodSeconds: ""
podLabels: {}
podAnnotations: {}
extraVolumes: []
extraVolumeMounts: []
initContainers: []
sidecars: []
# Further objects, which may use templates.
extraDeploy: []
