{{- /* A Secret that exists keeps its value. */ -}}
{{- $namespace := include "etch.namespace" . }}
{{- if and (include "etch.hasPassword" .) (not .Values.auth.rbac.existingSecret) }}
{{- $stored := lookup "v1" "Secret" $namespace (include "etch.fullname" .) | dig "data" "etcd-root-password" "" }}
{{- $given := .Values.auth.rbac.rootPassword }}
{{- $given = kindIs "float64" $given | ternary ($given | int64) $given | toString | b64enc }}
{{- /* Volumes outlive `helm uninstall`, and only the password that they have opens them. */}}
{{- if and (not $given) (not $stored) (lookup "v1" "PersistentVolumeClaim" $namespace (printf "data-%s-0" (include "etch.fullname" .))) }}
{{- fail "the volumes exist, and root's password does not: give auth.rbac.rootPassword, or auth.rbac.create=false if they have no users" }}
{{- end }}
apiVersion: v1
kind: Secret
metadata: {{- include "etch.metadata" (dict "root" .) | nindent 2 }}
data:
  etcd-root-password: {{ coalesce $given $stored (randAlphaNum 24 | b64enc) }}
{{- end }}
{{- if and (include "etch.hasTokenKey" .) (not .Values.auth.token.privateKey.existingSecret) }}
{{- $name := include "etch.tokenSecret" . }}
{{- $file := .Values.auth.token.privateKey.filename }}
---
apiVersion: v1
kind: Secret
metadata: {{- include "etch.metadata" (dict "root" . "name" $name) | nindent 2 }}
data:
  {{ $file }}: {{ or (lookup "v1" "Secret" $namespace $name | dig "data" $file "") (genPrivateKey "rsa" | b64enc) }}
{{- end }}
