{{- /* Refuses values that would lose a feature, the quorum or data. It renders nothing. */ -}}
{{- $v := .Values | toJson | fromJson }}
{{- $name := include "etch.fullname" . }}
{{- range $what, $check := dict
  "disasterRecovery.enabled" (list (dig "disasterRecovery" "enabled" false $v) "set archive.url")
  "startFromSnapshot.enabled" (list (dig "startFromSnapshot" "enabled" false $v) "set init.enabled=false, and run `etchctl cluster init --snapshot`")
  "configuration" (list $v.configuration "give the settings in extraEnvVars")
  "existingConfigmap" (list $v.existingConfigmap "give the settings in extraEnvVars")
  "command" (list $v.command "the image has no scripts")
  "args" (list $v.args "give the settings in extraEnvVars")
  "lifecycleHooks" (list $v.lifecycleHooks "members join and leave by themselves")
  "volumePermissions.enabled" (list (dig "volumePermissions" "enabled" false $v) "use podSecurityContext.fsGroup, or initContainers")
  "metrics.podMonitor.enabled" (list (dig "metrics" "podMonitor" "enabled" false $v) "set metrics.serviceMonitor.enabled")
  "nodeAffinityPreset.type" (list (dig "nodeAffinityPreset" "type" "" $v) "use affinity")
  "podAffinityPreset" (list $v.podAffinityPreset "use affinity")
  "networkPolicy.allowExternal=false" (list (not (dig "networkPolicy" "allowExternal" true $v)) "put a NetworkPolicy into extraDeploy")
  "networkPolicy.allowExternalEgress=false" (list (not (dig "networkPolicy" "allowExternalEgress" true $v)) "put a NetworkPolicy into extraDeploy")
}}
{{- if first $check }}
{{- fail (printf "etch's chart does not have %s of Bitnami's: %s" $what (last $check)) }}
{{- end }}
{{- end }}

{{- if regexMatch "(^|/)(bitnami[a-z]*|milvusdb)/etcd$" $v.image.repository }}
{{- fail (printf "image.repository is %s: name etch's image" $v.image.repository) }}
{{- end }}
{{- if and $v.archive.url (eq (empty $v.archive.keySecret) (not $v.archive.unencrypted)) }}
{{- fail "archive.url needs either archive.keySecret or archive.unencrypted" }}
{{- end }}
{{- range $name := list "client" "peer" }}
{{- $side := get $v.auth $name }}
{{- if and $side.enableAuthentication (or (not $side.secureTransport) $side.useAutoTLS) }}
{{- fail (printf "auth.%s.enableAuthentication needs secureTransport with existingSecret, not useAutoTLS: otherwise no certificate is checked" $name) }}
{{- end }}
{{- end }}
{{- if and $v.init.timeline (not $v.init.fromArchive) }}
{{- fail "init.timeline needs init.fromArchive" }}
{{- end }}
{{- if and $v.init.fromArchive (not $v.archive.url) }}
{{- fail "init.fromArchive needs archive.url" }}
{{- end }}
{{- if and $v.replicaCount (gt (include "etch.members" . | int) (int $v.replicaCount)) }}
{{- fail "members must not be above replicaCount" }}
{{- end }}
{{- if and .Release.IsInstall (ne $v.podManagementPolicy "Parallel") }}
{{- fail "podManagementPolicy must be Parallel: no pod is ready before all have started" }}
{{- end }}

{{- with lookup "apps/v1" "StatefulSet" (include "etch.namespace" .) $name }}
{{- if and (not (hasPrefix "etch-" (dig "metadata" "labels" "helm.sh/chart" "" .))) (ne (int .spec.replicas) (int $v.replicaCount)) }}
{{- fail (printf "%s has %d pods: set replicaCount=%d for the move to etch, and change it afterwards" $name (int .spec.replicas) (int .spec.replicas)) }}
{{- end }}
{{- if ne (hasKey .spec.selector.matchLabels "app.kubernetes.io/component") $v.selectByComponent }}
{{- fail (printf "the selector of %s cannot change: set selectByComponent=%t" $name (not $v.selectByComponent)) }}
{{- end }}
{{- end }}
{{- with lookup "v1" "ConfigMap" (include "etch.namespace" .) (printf "%s-members" $name) }}
{{- $listed := .data.list | splitList "\n" | compact | len }}
{{- if and $v.replicaCount (le (mul 2 (int $v.replicaCount)) $listed) }}
{{- fail (printf "%d of %d members are no quorum: first set members=%d alone, and wait until the others have left" (int $v.replicaCount) $listed (int $v.replicaCount)) }}
{{- end }}
{{- end }}
