{{- define "etch.setSpec" -}}
{{- $v := .Values }}
{{- $secrets := include "etch.secrets" . | fromYaml }}
{{- $resources := include "etch.resources" . | fromYaml }}
{{- $taken := dict }}
{{- range $v.extraVolumes }}{{ $_ := set $taken .name true }}{{ end }}
{{- range $v.extraVolumeMounts }}{{ $_ := set $taken (clean .mountPath) true }}{{ end }}
{{- /* Without a partition, Kubernetes 1.37 recreates an unready pod in its old revision, and deletes it again. */}}
{{- $strategy := $v.updateStrategy | default dict | deepCopy }}
{{- if eq ($strategy.type | default "RollingUpdate") "RollingUpdate" }}
{{- $_ := set $strategy "rollingUpdate" (merge ($strategy.rollingUpdate | default dict) (dict "partition" 0)) }}
{{- end }}
spec:
  replicas: {{ $v.replicaCount }}
  serviceName: {{ include "etch.headless" . }}
  podManagementPolicy: {{ $v.podManagementPolicy }}
  updateStrategy: {{- toYaml $strategy | nindent 4 }}
  selector:
    matchLabels: {{- include "etch.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- tpl (merge (include "etch.selector" . | fromYaml) $v.podLabels $v.commonLabels | toYaml) . | nindent 8 }}
      {{- $scrape := merge dict (dig "podAnnotations" dict $v.metrics) (dict "prometheus.io/scrape" "true" "prometheus.io/port" (toString $v.containerPorts.metrics)) }}
      {{- include "etch.fields" (list . (dict "annotations" (merge dict $v.podAnnotations ($v.metrics.enabled | ternary $scrape dict)))) | indent 6 }}
    spec:
      {{- include "etch.pod" . | nindent 6 }}
      {{- include "etch.fields" (list . (pick $v "affinity" "topologySpreadConstraints" "initContainers" "shareProcessNamespace")) | indent 6 }}
      terminationGracePeriodSeconds: {{ include "etch.gracePeriod" . }}
      {{- if and $v.podAntiAffinityPreset (not $v.affinity) }}
      {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" (include "etch.selector" . | fromYaml)) }}
      affinity:
        podAntiAffinity:
          {{- if eq $v.podAntiAffinityPreset "hard" }}
          requiredDuringSchedulingIgnoredDuringExecution: [{{ toJson $term }}]
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution: [{weight: 100, podAffinityTerm: {{ toJson $term }}}]
          {{- end }}
      {{- end }}
      containers:
        - name: etcd
          {{- include "etch.container" . | nindent 10 }}
          # etcd itself fails on this flag. It would ignore a variable, and each pod would be a cluster of its own.
          command: [etcd, --auto-join]
          env: {{- include "etch.environment" . | nindent 12 }}
          {{- $sources := list (include "etch.defaultVariables" . | fromYaml) }}
          {{- with $v.extraEnvVarsCM }}{{ $sources = append $sources (dict "configMapRef" (dict "name" .)) }}{{ end }}
          {{- range list (and $v.archive.url $v.archive.credentialsSecret) $v.extraEnvVarsSecret | compact }}
          {{- $sources = append $sources (dict "secretRef" (dict "name" .)) }}
          {{- end }}
          {{- include "etch.fields" (list . (dict "envFrom" $sources "resources" $resources.resources)) | indent 10 }}
          ports:
            {{- range list "client" "peer" "metrics" }}
            - {name: {{ . }}, containerPort: {{ get $v.containerPorts . }}}
            {{- end }}
          {{- /* A member without a vote is not ready, so a rollout waits for each. */}}
          {{- include "etch.probes" . | indent 10 }}
          volumeMounts:
            - {name: data, mountPath: /bitnami/etcd}
            {{- if not (hasKey $taken "/tmp") }}
            - {name: empty-dir, mountPath: /tmp}
            {{- end }}
            - {name: members, mountPath: /etc/etch/members, readOnly: true}
            {{- range $dir, $_ := $secrets }}
            - {name: {{ $dir }}, mountPath: /etc/etch/{{ $dir }}, readOnly: true}
            {{- end }}
            {{- with $v.extraVolumeMounts }}{{ tpl (toYaml .) $ | nindent 12 }}{{ end }}
        {{- with $v.sidecars }}{{ tpl (toYaml .) $ | nindent 8 }}{{ end }}
      volumes:
        {{- if not (hasKey $taken "empty-dir") }}
        - {name: empty-dir, emptyDir: {}}
        {{- end }}
        - {name: members, configMap: {name: {{ include "etch.fullname" . }}-members}}
        {{- range $dir, $secret := $secrets }}
        - {name: {{ $dir }}, secret: {secretName: {{ quote $secret }}, defaultMode: {{ include "etch.secretMode" $ }}}}
        {{- end }}
        {{- if not $v.persistence.enabled }}
        - {name: data, emptyDir: {}}
        {{- end }}
        {{- with $v.extraVolumes }}{{ tpl (toYaml .) $ | nindent 8 }}{{ end }}
  {{- if $v.persistence.enabled }}
  volumeClaimTemplates:
    - metadata:
        name: data
        {{- include "etch.fields" (list . (pick $v.persistence "annotations" "labels")) | indent 8 }}
      spec:
        accessModes: {{ toJson $v.persistence.accessModes }}
        resources: {requests: {storage: {{ quote $v.persistence.size }}}}
        {{- include "etch.fields" (list . (pick $v.persistence "selector")) | indent 8 }}
        {{- $global := $v.global | default dict }}
        {{- with coalesce $global.storageClass $v.persistence.storageClass $global.defaultStorageClass }}
        storageClassName: {{ eq . "-" | ternary "" . | quote }}
        {{- end }}
    {{- with $v.extraVolumeClaimTemplates }}{{ tpl (toYaml .) $ | nindent 4 }}{{ end }}
  {{- end }}
{{- end -}}

{{- $spec := include "etch.setSpec" . }}
{{- /* Kubernetes adds defaults to the pods' template, so only a hash tells whether an upgrade changes it. */}}
{{- $annotations := dict "etch/chart" (dir .Template.BasePath) "etch/template" ((fromYaml $spec).spec.template | toJson | sha256sum) }}
{{- if (include "etch.resources" . | fromYaml).isKept }}{{ $_ := set $annotations "etch/resources" "kept" }}{{ end }}
apiVersion: apps/v1
kind: StatefulSet
metadata: {{- include "etch.metadata" (dict "root" . "annotations" $annotations) | nindent 2 }}
{{- $spec }}
