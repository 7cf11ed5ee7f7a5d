{{- $v := .Values }}
{{- if ($v.readReplicas).count }}
{{- $name := include "etch.jobName" (list . "replicas") }}
{{- $selector := include "etch.replicaSelector" . | fromYaml }}
{{- $secrets := omit (include "etch.secrets" . | fromYaml) "archive" }}
{{- if and (include "etch.tlsFiles" (list . "client") | fromYaml).ca (not (include "etch.tlsFiles" (list . "peer"))) }}
{{- fail "readReplicas: where clients need certificates, members feed only replicas with a peer certificate (auth.peer.existingSecret)" }}
{{- end }}
{{- $sources := list }}
{{- range until (include "etch.members" . | int) }}
{{- $sources = append $sources (include "etch.peerURL" (list $ (printf "%s-%d" (include "etch.fullname" $) .))) }}
{{- end }}
{{- /* The members' variables, so that clients are checked alike. An empty one hides that of a ConfigMap or Secret. */}}
{{- $own := dict
  "ETCD_DATA_DIR" "/bitnami/etcd/data"
  "ETCD_ARCHIVE_URL" ""
  "ETCD_AUTO_COMPACTION_RETENTION" ""
  "ETCD_ADVERTISE_CLIENT_URLS" (printf "%s://%s.%s.svc.%s:%d" (include "etch.scheme" (list . "client")) $name (include "etch.namespace" .) $v.clusterDomain (int $v.service.ports.client))
}}
{{- /* A single replica must not drain, because its Service has no other pod for the clients. */}}
{{- $mayDrain := gt (int $v.readReplicas.count) 1 }}
{{- $variables := list }}
{{- range include "etch.environment" . | fromYamlArray }}
{{- $isOfMembers := regexMatch "^(AWS_|ETCDCTL_|ETCD_(ARCHIVE|AUTO_COMPACTION|AUTO_JOIN|INITIAL|LISTEN_PEER))" .name }}
{{- if and (not $mayDrain) $v.drainTimeoutSeconds (eq .name "ETCD_DRAIN_TIMEOUT") }}
{{- $isOfMembers = eq (toString .value) (printf "%ds" (int $v.drainTimeoutSeconds)) }}
{{- end }}
{{- if or (eq .name "ETCD_AUTO_JOIN_PASSWORD_FILE") (not (or $isOfMembers (hasKey $own .name))) }}{{ $variables = append $variables . }}{{ end }}
{{- end }}
{{- range $name, $value := $own }}{{ $variables = append $variables (dict "name" $name "value" $value) }}{{ end }}
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "etch.metadata" (dict "root" . "name" $name) | nindent 2 }}
spec:
  replicas: {{ empty $v.replicaCount | ternary 0 ($v.readReplicas).count }}
  # Each new pod copies the database.
  strategy: {rollingUpdate: {maxSurge: 1, maxUnavailable: 0}}
  selector:
    matchLabels: {{- toYaml $selector | nindent 6 }}
  template:
    metadata:
      labels: {{- tpl (merge dict $selector $v.podLabels $v.commonLabels | toYaml) . | nindent 8 }}
      {{- include "etch.fields" (list . (dict "annotations" $v.podAnnotations)) | indent 6 }}
    spec:
      {{- include "etch.pod" . | nindent 6 }}
      terminationGracePeriodSeconds: {{ include "etch.gracePeriod" . }}
      topologySpreadConstraints:
        - {maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: ScheduleAnyway, labelSelector: {matchLabels: {{ toJson $selector }}}}
      containers:
        - name: etcd
          {{- include "etch.container" . | nindent 10 }}
          # A program without replicas fails on this flag. It would ignore a variable, and create a cluster.
          command: [etcd, {{ printf "--replica-of=%s" (join "," $sources) | quote }}]
          env: {{- toYaml $variables | nindent 12 }}
          {{- $from := list }}
          {{- if $mayDrain }}{{ $from = list (include "etch.defaultVariables" . | fromYaml) }}{{ end }}
          {{- with $v.extraEnvVarsCM }}{{ $from = append $from (dict "configMapRef" (dict "name" .)) }}{{ end }}
          {{- with $v.extraEnvVarsSecret }}{{ $from = append $from (dict "secretRef" (dict "name" .)) }}{{ end }}
          {{- $resources := $v.readReplicas.resources | default (include "etch.resources" . | fromYaml).resources }}
          {{- include "etch.fields" (list . (dict "envFrom" $from "resources" $resources)) | indent 10 }}
          ports:
            {{- range list "client" "metrics" }}
            - {name: {{ . }}, containerPort: {{ get $v.containerPorts . }}}
            {{- end }}
          {{- include "etch.probes" . | indent 10 }}
          volumeMounts:
            - {name: data, mountPath: /bitnami/etcd}
            {{- range $dir, $_ := $secrets }}
            - {name: {{ $dir }}, mountPath: /etc/etch/{{ $dir }}, readOnly: true}
            {{- end }}
            {{- /* Not claims, which may hold a member's data or the archive. */}}
            {{- $files := dict }}
            {{- range $v.extraVolumes }}{{ if not (or .persistentVolumeClaim .hostPath .nfs) }}{{ $_ := set $files .name . }}{{ end }}{{ end }}
            {{- range $v.extraVolumeMounts }}
            {{- if hasKey $files .name }}{{ tpl (list . | toYaml) $ | nindent 12 }}{{ end }}
            {{- end }}
      volumes:
        - {name: data, emptyDir: {}}
        {{- range $dir, $secret := $secrets }}
        - {name: {{ $dir }}, secret: {secretName: {{ quote $secret }}, defaultMode: {{ include "etch.secretMode" $ }}}}
        {{- end }}
        {{- range $files }}{{ tpl (list . | toYaml) $ | nindent 8 }}{{ end }}
---
apiVersion: v1
kind: Service
metadata: {{- include "etch.metadata" (dict "root" . "name" $name) | nindent 2 }}
spec:
  selector: {{- toYaml $selector | nindent 4 }}
  ports:
    - {name: {{ $v.service.clientPortNameOverride | default "client" }}, port: {{ $v.service.ports.client }}, targetPort: client}
    - {name: replica-metrics, port: {{ $v.containerPorts.metrics }}, targetPort: metrics}
{{- end }}
