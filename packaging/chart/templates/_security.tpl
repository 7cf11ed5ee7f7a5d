{{/* The user and the resources of the pods. */}}

{{/* Gives the security contexts as YAML: `pod` and `container`. */}}
{{- define "etch.security" -}}
{{- include "etch.look" . }}
{{- $v := .Values }}
{{- $pod := $v.podSecurityContext.enabled | ternary (omit $v.podSecurityContext "enabled") dict }}
{{- $container := $v.containerSecurityContext.enabled | ternary (omit $v.containerSecurityContext "enabled") dict }}
{{- if not $container.seLinuxOptions }}{{ $container = omit $container "seLinuxOptions" }}{{ end }}
{{- /* The files on the volumes belong to the user that the pods have now. */}}
{{- $hadUser := hasKey (.Live.container.securityContext | default dict) "runAsUser" }}
{{- $adapts := $v.global | default dict | dig "compatibility" "openshift" "adaptSecurityContext" "auto" }}
{{- $isOpenShift := .Capabilities.APIVersions.Has "security.openshift.io/v1" }}
{{- if or (eq $adapts "force") (and (eq $adapts "auto") $isOpenShift (not $hadUser)) }}
{{- $pod = omit $pod "runAsUser" "runAsGroup" "fsGroup" }}
{{- $container = omit $container "runAsUser" "runAsGroup" }}
{{- else if not (or $isOpenShift (hasKey $container "runAsUser") (hasKey $pod "runAsUser") (and .Live.set (not .Live.isForeign) (not $hadUser))) }}
{{- /* The user of Bitnami's image. That of ours is root, as in etcd's. */}}
{{- $_ := set $container "runAsUser" 1001 }}
{{- end }}
{{- dict "pod" $pod "container" $container | toYaml }}
{{- end -}}

{{/* The files of a Secret belong to root, and to fsGroup if there is one. */}}
{{- define "etch.secretMode" -}}
{{ (include "etch.security" . | fromYaml).pod.fsGroup | empty | ternary "0444" "0440" }}
{{- end -}}

{{/* Gives YAML: the members' `resources`, and `isKept` if they are those that another chart has set by default. */}}
{{- define "etch.resources" -}}
{{- include "etch.look" . }}
{{- $given := .Values.resources | default dict | deepCopy }}
{{- /* A limit without a request is the request too. Where the pods have it so, the chart's default must not lower it. */}}
{{- range $name, $default := dict "cpu" "100m" "memory" "128Mi" }}
{{- $limit := dig "resources" "limits" $name "" $.Live.container }}
{{- $wasLimit := and $limit (ne $limit $default) (eq $limit (dig "resources" "requests" $name $limit $.Live.container)) }}
{{- if and $wasLimit $given.limits $given.requests (get $given.limits $name) (eq (get $given.requests $name | toString) $default) }}
{{- $_ := unset $given.requests $name }}
{{- end }}
{{- end }}
{{- $preset := .Values.resourcesPreset | default "" }}
{{- $isDefault := and (not $given.limits) (has (toJson $given.requests) (list "null" `{"cpu":"100m","memory":"128Mi"}`)) }}
{{- if or (not $isDefault) (eq $preset "none") }}
resources: {{ toJson $given }}
{{- else if $preset }}
{{- $sizes := get (.Files.Get "files/bitnami.yaml" | fromYaml).presets $preset }}
resources: {{ merge $sizes (dict "requests" (dict "ephemeral-storage" "50Mi") "limits" (dict "ephemeral-storage" "2Gi")) | toJson }}
{{- else if and (dig "resources" "limits" dict .Live.container) (or .Live.isForeign .Live.set.isOrphaned (dig "metadata" "annotations" "etch/resources" "" .Live.set)) }}
resources: {{ toJson .Live.container.resources }}
isKept: true
{{- else }}
resources: {{ toJson $given }}
{{- end }}
{{- end -}}
