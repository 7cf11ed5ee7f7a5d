{{- /*
Founds the cluster. No upgrade renders it, so the loss of all volumes never leads to an empty cluster. It is no hook:
`helm install --wait` would wait for the pods, and they for the hook.
*/ -}}
{{- define "etch.initPod" -}}
{{- $secret := (include "etch.secrets" . | fromYaml).peer -}}
metadata:
  # Not the members' name, or the Services would select this pod.
  labels: {{- tpl (merge (dict "app.kubernetes.io/name" (printf "%s-init" (include "etch.name" .)) "app.kubernetes.io/instance" .Release.Name) .Values.commonLabels | toYaml) . | nindent 4 }}
spec:
  {{- include "etch.pod" . | nindent 2 }}
  restartPolicy: Never
  containers:
    - name: init
      {{- include "etch.container" . | nindent 6 }}
      command:
        - etcdctl
        - cluster
        - init
        - --wait-timeout=1h
        {{- if include "etch.hasPassword" . }}
        - --enable-auth
        {{- end }}
        {{- with .Values.init.fromArchive }}
        - {{ printf "--from-archive=%s" . | quote }}
        {{- end }}
        {{- with .Values.init.timeline }}
        - --timeline={{ int . }}
        {{- end }}
        {{- if .Values.init.empty }}
        - --empty
        {{- end }}
      env: {{- include "etch.toolVariables" (list . (printf "%s-0" (include "etch.fullname" .))) | indent 8 }}
      resources:
        requests: {cpu: 10m, memory: 32Mi}
        limits: {memory: 128Mi}
      {{- if $secret }}
      volumeMounts: [{name: peer, mountPath: /etc/etch/peer, readOnly: true}]
  volumes: [{name: peer, secret: {secretName: {{ quote $secret }}, defaultMode: 0440}}]
      {{- end }}
{{- end -}}

{{- if and .Release.IsInstall .Values.init.enabled .Values.replicaCount }}
{{- $pod := include "etch.initPod" . }}
apiVersion: batch/v1
kind: Job
{{- /* A Job's template cannot change, so another template gets another name. */}}
metadata: {{- include "etch.metadata" (dict "root" . "name" (printf "%s-init-%s" (include "etch.fullname" . | trunc 48 | trimSuffix "-") (sha256sum $pod | trunc 8))) | nindent 2 }}
spec:
  template: {{- $pod | nindent 4 }}
{{- end }}
