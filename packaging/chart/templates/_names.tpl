{{/* Names, labels and addresses. They are those of Bitnami's chart, since selectors and peer URLs cannot change. */}}

{{- define "etch.name" -}}
{{- .Values.nameOverride | default (eq .Chart.Name "etch" | ternary "etcd" .Chart.Name) -}}
{{- end -}}

{{- define "etch.fullname" -}}
{{- $name := include "etch.name" . -}}
{{- $release := .Release.Name | replace "." "-" -}}
{{- $joined := contains $name $release | ternary $release (printf "%s-%s" $release $name) -}}
{{- .Values.fullnameOverride | default $joined | trunc 63 | trimSuffix "-" -}}
{{- end -}}

{{/* Charts that depend on Bitnami's, such as that of APISIX, find the Service by this template. */}}
{{- define "common.names.fullname" -}}
{{- include "etch.fullname" . -}}
{{- end -}}

{{- define "etch.namespace" -}}
{{- .Values.namespaceOverride | default .Release.Namespace -}}
{{- end -}}

{{- define "etch.headless" -}}
{{- printf "%s-headless" (include "etch.fullname" .) | trunc 63 | trimSuffix "-" -}}
{{- end -}}

{{/* What follows a pod's name in its host name. */}}
{{- define "etch.domain" -}}
{{ include "etch.headless" . }}.{{ include "etch.namespace" . }}.svc.{{ .Values.clusterDomain }}
{{- end -}}

{{/* Takes the root, and "client" or "peer". */}}
{{- define "etch.scheme" -}}
{{- include "etch.look" (first .) -}}
{{ (get (first .).Live.tls (last .)).secureTransport | empty | ternary "http" "https" }}
{{- end -}}

{{/* Takes the root and a pod's name. */}}
{{- define "etch.peerURL" -}}
{{- $root := first . -}}
{{ include "etch.scheme" (list $root "peer") }}://{{ last . }}.{{ include "etch.domain" $root }}:{{ $root.Values.containerPorts.peer }}
{{- end -}}

{{- define "etch.clientURL" -}}
{{- $root := first . -}}
{{ include "etch.scheme" (list $root "client") }}://{{ last . }}.{{ include "etch.domain" $root }}:{{ $root.Values.containerPorts.client }}
{{- end -}}

{{- define "etch.serviceURL" -}}
{{ include "etch.scheme" (list . "client") }}://{{ include "etch.fullname" . }}.{{ include "etch.namespace" . }}.svc.{{ .Values.clusterDomain }}:{{ .Values.service.ports.client }}
{{- end -}}

{{/* A stopped cluster keeps its members. */}}
{{- define "etch.members" -}}
{{- include "etch.look" . -}}
{{ coalesce (and (not .Values.replicaCount) .Live.listed) .Values.members .Values.replicaCount | int }}
{{- end -}}

{{- define "etch.passwordSecret" -}}
{{ tpl .Values.auth.rbac.existingSecret . | default (include "etch.fullname" .) }}
{{- end -}}

{{- define "etch.passwordKey" -}}
{{ and .Values.auth.rbac.existingSecret .Values.auth.rbac.existingSecretPasswordKey | default "etcd-root-password" }}
{{- end -}}

{{- define "etch.tokenSecret" -}}
{{ tpl .Values.auth.token.privateKey.existingSecret . | default (printf "%s-jwt-token" (include "etch.fullname" .) | trunc 63 | trimSuffix "-") }}
{{- end -}}

{{- define "etch.generatedPeerSecret" -}}
{{ include "etch.fullname" . }}-generated-peer-tls
{{- end -}}

{{- define "etch.peerPolicy" -}}
{{ include "etch.fullname" . }}-peer-port
{{- end -}}

{{/* Root's password in base64: that of the values, or else that in its Secret, if any. */}}
{{- define "etch.password" -}}
{{- $given := empty .Values.auth.rbac.existingSecret | ternary .Values.auth.rbac.rootPassword "" }}
{{- $stored := lookup "v1" "Secret" (include "etch.namespace" .) (include "etch.passwordSecret" .) | dig "data" (include "etch.passwordKey" .) "" }}
{{- kindIs "float64" $given | ternary ($given | int64) $given | default "" | toString | b64enc | default $stored }}
{{- end -}}

{{/* These four are empty for false. `enabled` is the name in Bitnami's older charts. */}}
{{- define "etch.hasPassword" -}}
{{ if or .Values.auth.rbac.create .Values.auth.rbac.enabled }}true{{ end }}
{{- end -}}

{{- define "etch.hasTokenKey" -}}
{{ if and .Values.auth.token.enabled (eq .Values.auth.token.type "jwt") }}true{{ end }}
{{- end -}}

{{- define "etch.hasDisk" -}}
{{- $hasDisk := .Values.persistence.enabled -}}
{{- $dir := "/bitnami/etcd/data" -}}
{{- range include "etch.extraVariables" . | fromYamlArray }}{{ if eq .name "ETCD_DATA_DIR" }}{{ $dir = .value | default "" }}{{ end }}{{ end -}}
{{- /* These are the chart's emptyDirs. */ -}}
{{- $hasDisk = or $hasDisk (not (regexMatch "^(/bitnami/etcd|/tmp)(/|$)" $dir)) -}}
{{- range .Values.extraVolumeMounts }}
{{- $path := print (tpl .mountPath $ | clean) "/" }}
{{- $hasDisk = or $hasDisk (hasPrefix $path (print $dir "/")) (hasPrefix (print (clean $dir) "/") $path) }}
{{- end -}}
{{ if $hasDisk }}true{{ end }}
{{- end -}}

{{- define "etch.foundsItself" -}}
{{ if and .Values.init.enabled (not (or (include "etch.hasDisk" .) .Values.init.fromArchive .Values.init.empty)) }}true{{ end }}
{{- end -}}

{{- define "etch.selector" -}}
{{- include "etch.look" . }}
{{- $old := dig "spec" "selector" "matchLabels" (dig "spec" "selector" dict .Live.headless) .Live.set }}
{{- $labels := dict "app.kubernetes.io/name" (include "etch.name" .) "app.kubernetes.io/instance" .Release.Name }}
{{- if .Values.selectByComponent }}{{ $_ := set $labels "app.kubernetes.io/component" "etcd" }}{{ end }}
{{- merge dict (.Values.selectorLabels | default dict) (pick $old "app.kubernetes.io/name" "app.kubernetes.io/instance") $labels | toYaml }}
{{- end -}}

{{/* Where nothing can check selectByComponent, a wrong one must not take the pods from the Services. */}}
{{- define "etch.serviceSelector" -}}
{{- $labels := include "etch.selector" . | fromYaml }}
{{- .Live.isVisible | ternary $labels (omit $labels "app.kubernetes.io/component") | toYaml }}
{{- end -}}

{{/* Not the members' name, or the Services would select the pods of the Jobs. */}}
{{- define "etch.jobSelector" -}}
app.kubernetes.io/name: {{ include "etch.name" . | trunc 58 }}-init
app.kubernetes.io/instance: {{ quote .Release.Name }}
{{- end -}}

{{- define "etch.replicaSelector" -}}
app.kubernetes.io/name: {{ include "etch.name" . | trunc 54 }}-replicas
app.kubernetes.io/instance: {{ quote .Release.Name }}
{{- end -}}

{{/* Takes the root and a suffix. */}}
{{- define "etch.jobName" -}}
{{ include "etch.fullname" (first .) | trunc 48 | trimSuffix "-" }}-{{ last . }}
{{- end -}}

{{- define "etch.labelValue" -}}
{{ replace "+" "_" . | trunc 63 | trimAll "-_." }}
{{- end -}}

{{/* Takes a dict of `root`, and optionally `name`, `namespace`, `labels` and `annotations`. */}}
{{- define "etch.metadata" -}}
{{- $root := .root -}}
{{- $own := dict "app.kubernetes.io/managed-by" $root.Release.Service "app.kubernetes.io/version" (include "etch.labelValue" $root.Chart.AppVersion) "helm.sh/chart" (printf "etch-%s" $root.Chart.Version | include "etch.labelValue") -}}
name: {{ .name | default (include "etch.fullname" $root) | quote }}
namespace: {{ .namespace | default (include "etch.namespace" $root) | quote }}
labels: {{- tpl (merge (include "etch.selector" $root | fromYaml) (.labels | default dict) $root.Values.commonLabels $own | toYaml) $root | nindent 2 }}
{{- with merge dict (.annotations | default dict) $root.Values.commonAnnotations }}
annotations: {{- tpl (toYaml .) $root | nindent 2 }}
{{- end }}
{{- end -}}

{{/* Takes the root and a dict. Gives its fields that are not empty, with templates in them expanded. */}}
{{- define "etch.fields" -}}
{{- $root := first . -}}
{{- range $name, $value := last . }}
{{- if $value }}
{{- if and (eq $name "affinity") (kindIs "string" $value) }}
affinity: {{- tpl $value $root | nindent 2 }}
{{- else }}
{{ tpl (dict $name $value | toYaml) $root }}
{{- end }}
{{- end }}
{{- end }}
{{- end -}}
