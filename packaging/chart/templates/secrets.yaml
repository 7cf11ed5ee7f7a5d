{{- /* A Secret that exists keeps its value. */ -}}
{{- include "etch.look" . }}
{{- $namespace := include "etch.namespace" . }}
{{- if and (include "etch.hasPassword" .) (not .Values.auth.rbac.existingSecret) }}
{{- $password := include "etch.password" . }}
{{- /* Volumes outlive `helm uninstall`, and only the password that they have opens them. So the Secret stays too. */}}
{{- $annotations := include "etch.hasDisk" . | empty | ternary dict (dict "helm.sh/resource-policy" "keep") }}
{{- if and (not $password) (or .Live.hasClaims (and .Live.set (not .Live.mayFound))) }}
{{- fail "the volumes exist, and root's password does not: give auth.rbac.rootPassword, or auth.rbac.create=false if they have no users" }}
{{- end }}
apiVersion: v1
kind: Secret
metadata: {{- include "etch.metadata" (dict "root" . "annotations" $annotations) | nindent 2 }}
{{- if not (or $password .Live.isVisible) }}
# Each `helm template` draws another password, which must not replace the only copy of the cluster's.
immutable: true
{{- end }}
data:
  etcd-root-password: {{ $password | default (randAlphaNum 24 | b64enc) }}
{{- end }}
{{- if and (include "etch.hasTokenKey" .) (not .Values.auth.token.privateKey.existingSecret) }}
{{- $name := include "etch.tokenSecret" . }}
{{- $file := .Values.auth.token.privateKey.filename }}
---
apiVersion: v1
kind: Secret
metadata: {{- include "etch.metadata" (dict "root" . "name" $name) | nindent 2 }}
{{- if not .Live.isVisible }}
# Each `helm template` draws another key. A pod that restarted with it would refuse the tokens of the other pods.
immutable: true
{{- end }}
data:
  {{ $file }}: {{ or (lookup "v1" "Secret" $namespace $name | dig "data" $file "") (genPrivateKey "rsa" | b64enc) }}
{{- end }}
{{- if .Live.tls.peer.isGenerated }}
{{- $name := include "etch.generatedPeerSecret" . }}
{{- $domain := include "etch.domain" . }}
{{- $old := lookup "v1" "Secret" $namespace $name }}
---
apiVersion: v1
kind: Secret
metadata: {{- include "etch.metadata" (dict "root" . "name" $name "annotations" (dict "etch/domain" $domain)) | nindent 2 }}
data:
  {{- if eq (dig "metadata" "annotations" "etch/domain" "" $old) $domain }}
  {{- toYaml $old.data | nindent 2 }}
  {{- else }}
  {{- /* Nothing renews the certificate, and its expiry would stop the cluster. Nobody gets the key of the CA. */}}
  {{- $days := 36500 }}
  {{- $ca := genCAWithKey "etch peer CA" $days (genPrivateKey "ecdsa") }}
  {{- $member := genSignedCertWithKey "member" nil (list (print "*." $domain)) $days $ca (genPrivateKey "ecdsa") }}
  ca.crt: {{ b64enc $ca.Cert }}
  cert.pem: {{ b64enc $member.Cert }}
  key.pem: {{ b64enc $member.Key }}
  {{- end }}
{{- end }}
