{{- $name := printf "%s-etcd" .Release.Name }}
{{- $labels := dict "app.kubernetes.io/name" "etcd" "app.kubernetes.io/instance" .Release.Name "app.kubernetes.io/component" "etcd" | merge dict .Values.podLabels | toJson }}
{{- $domain := printf "%s-headless.%s.svc.cluster.local" $name .Release.Namespace }}
{{- $list := list }}
{{- range until (int .Values.replicaCount) }}
{{- $list = append $list (printf "%s-%d=http://%s-%d.%s:2380" $name . $name . $domain) }}
{{- end }}
apiVersion: v1
kind: Secret
metadata: {name: {{ $name }}}
data: {etcd-root-password: {{ b64enc .Values.auth.rbac.rootPassword }}}
---
apiVersion: v1
kind: Secret
metadata: {name: {{ $name }}-jwt-token}
data: {jwt-token.pem: {{ genPrivateKey "rsa" | b64enc }}}
{{- range $service, $spec := dict $name "type: ClusterIP" (printf "%s-headless" $name) "clusterIP: None, publishNotReadyAddresses: true" }}
---
apiVersion: v1
kind: Service
metadata: {name: {{ $service }}}
spec: { {{ $spec }}, selector: {{ $labels }}, ports: [{name: client, port: 2379, targetPort: client}, {name: peer, port: 2380, targetPort: peer}]}
{{- end }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: {{ $name }}-snapshotter}
spec: {accessModes: [ReadWriteMany], resources: {requests: {storage: 2Gi}}}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: {{ $name }}}
spec: {podSelector: {matchLabels: {{ $labels }}}, policyTypes: [Ingress, Egress], egress: [{}], ingress: [{ports: [{port: 2379}, {port: 2380}]}]}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: {{ $name }}}
spec:
  replicas: {{ .Values.replicaCount }}
  serviceName: {{ $name }}-headless
  podManagementPolicy: Parallel
  selector: {matchLabels: {{ $labels }}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 8Gi}}}
  template:
    metadata: {labels: {{ $labels }}}
    spec:
      securityContext: {fsGroup: 1001}
      volumes: [{name: etcd-jwt-token, secret: {secretName: {{ $name }}-jwt-token, defaultMode: 256}}]
      containers:
        - name: etcd
          image: bitnamilegacy/etcd:3.6.4
          securityContext:
            {runAsUser: 1001, runAsNonRoot: true, allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}, seccompProfile: {type: RuntimeDefault}}
          ports: [{name: client, containerPort: 2379}, {name: peer, containerPort: 2380}]
          resources: {limits: {cpu: 375m, memory: 384Mi}{{ with .Values.cpuRequest }}, requests: {cpu: {{ . }}}{{ end }}}
          readinessProbe: {{ .Values.customReadinessProbe | default (dict "exec" (dict "command" (list "/opt/bitnami/scripts/etcd/healthcheck.sh"))) | toJson }}
          volumeMounts:
            - {name: data, mountPath: /bitnami/etcd}
            - {name: etcd-jwt-token, mountPath: /opt/bitnami/etcd/certs/token}
          env:
            - {name: ETCD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: ETCD_ROOT_PASSWORD, valueFrom: {secretKeyRef: {name: {{ $name }}, key: etcd-root-password}}}
            - {name: ETCD_DATA_DIR, value: /bitnami/etcd/data}
            - {name: ETCD_AUTH_TOKEN, value: "jwt,priv-key=/opt/bitnami/etcd/certs/token/jwt-token.pem,sign-method=RS256,ttl=10m"}
            - {name: ETCD_LISTEN_CLIENT_URLS, value: "http://0.0.0.0:2379"}
            - {name: ETCD_LISTEN_PEER_URLS, value: "http://0.0.0.0:2380"}
            - {name: ETCD_ADVERTISE_CLIENT_URLS, value: "http://$(ETCD_NAME).{{ $domain }}:2379,http://{{ $name }}.{{ .Release.Namespace }}.svc.cluster.local:2379"}
            - {name: ETCD_INITIAL_ADVERTISE_PEER_URLS, value: "http://$(ETCD_NAME).{{ $domain }}:2380"}
            - {name: ETCD_INITIAL_CLUSTER, value: {{ join "," $list | quote }}}
            {{- toYaml .Values.extraEnvVars | nindent 12 }}
