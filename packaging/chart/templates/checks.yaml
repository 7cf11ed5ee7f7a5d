{{- /* Refuses values that would lose a feature, the quorum or data. It renders nothing. */ -}}
{{- $v := .Values | toJson | fromJson }}
{{- include "etch.look" . }}
{{- range $what, $check := dict
  "disasterRecovery.enabled" (list (dig "disasterRecovery" "enabled" false $v) "set archive.url, and keep the claim with the snapshots by the annotation helm.sh/resource-policy=keep")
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
  "diagnosticMode.enabled" (list (dig "diagnosticMode" "enabled" false $v) "the image has no shell; replicaCount=0 stops members that have volumes")
  "service.port" (list (and $v.service.port (ne (int $v.service.port) 2379) (eq (int $v.service.ports.client) 2379)) "set service.ports.client")
}}
{{- if first $check }}
{{- fail (printf "etch's chart does not have %s of Bitnami's: %s" $what (last $check)) }}
{{- end }}
{{- end }}

{{- if regexMatch "(^|/)(bitnami[a-z]*|milvusdb)/etcd$" $v.image.repository }}
{{- fail (printf "image.repository is %s: name etch's image" $v.image.repository) }}
{{- end }}
{{- if or (regexMatch "^3\\..*-r[0-9]+$" ($v.image.tag | default "")) (contains `"docker.io/etch:` (include "etch.container" .)) }}
{{- fail "image.tag or image.registry is still that of Bitnami's image, maybe from a parent chart: name etch's image" }}
{{- end }}
{{- if and $v.archive.url (eq (empty $v.archive.keySecret) (not $v.archive.unencrypted)) }}
{{- fail "archive.url needs either archive.keySecret or archive.unencrypted" }}
{{- end }}
{{- if and $v.archive.url $v.archive.singleWriter (gt (int $v.replicaCount) 1) }}
{{- fail "archive.singleWriter needs replicaCount=1: all members have the same settings, and several would overwrite each other's objects" }}
{{- end }}
{{- range $name := list "client" "peer" }}
{{- $side := get $.Live.tls $name }}
{{- if and $side.enableAuthentication (or (not $side.secureTransport) $side.useAutoTLS) }}
{{- fail (printf "auth.%s.enableAuthentication needs secureTransport with existingSecret, not useAutoTLS: otherwise no certificate is checked" $name) }}
{{- end }}
{{- end }}
{{- if and $v.init.timeline (not $v.init.fromArchive) }}
{{- fail "init.timeline needs init.fromArchive" }}
{{- end }}
{{- if and $v.init.confirmMove (not $v.init.fromArchive) }}
{{- fail "init.confirmMove needs init.fromArchive" }}
{{- end }}
{{- if and $v.init.fromArchive (not $v.archive.url) }}
{{- fail "init.fromArchive needs archive.url" }}
{{- end }}
{{- if and $v.replicaCount (gt (include "etch.members" . | int) (int $v.replicaCount)) }}
{{- fail "members must not be above replicaCount" }}
{{- end }}
{{- if and .Live.mayFound $v.init.enabled (ne $v.podManagementPolicy "Parallel") }}
{{- fail "podManagementPolicy must be Parallel: no pod is ready before all have started" }}
{{- end }}

{{- $hasPassword := include "etch.hasPassword" . }}
{{- if not (or (dig "allowNoneAuthentication" true $v.auth.rbac) $hasPassword $v.auth.client.enableAuthentication) }}
{{- fail "auth.rbac.allowNoneAuthentication=false needs auth.rbac.create or auth.client.enableAuthentication" }}
{{- end }}

{{- range $name, $_ := include "etch.givenVariables" . | fromYaml }}
{{- if hasPrefix "ETCD_CFG_" $name }}
{{- fail (printf "only Bitnami's scripts read %s: give the variable of the flag, such as %s" $name (replace "_CFG" "" $name)) }}
{{- else if and (hasPrefix "ETCD_ROOT_PASSWORD" $name) (not $hasPassword) }}
{{- fail (printf "only Bitnami's scripts read %s: give the password in auth.rbac" $name) }}
{{- else if has $name (list "ETCD_INITIAL_CLUSTER" "ETCD_CONFIG_FILE") }}
{{- fail (printf "%s would take the place of the chart's list of members: remove it" $name) }}
{{- end }}
{{- end }}
{{- if and (contains "/opt/bitnami/" (include "etch.extraVariables" .)) (not (contains "/opt/bitnami" (toJson $v.extraVolumeMounts))) }}
{{- fail "extraEnvVars names a file in /opt/bitnami: the Secrets are in /etc/etch/client, peer, token and password" }}
{{- end }}

{{- $set := (include "etch.setSpec" . | fromYaml).spec }}
{{- $volumes := list }}
{{- range $set.template.spec.volumes }}{{ $volumes = append $volumes .name }}{{ end }}
{{- range $set.volumeClaimTemplates }}{{ $volumes = append $volumes .metadata.name }}{{ end }}
{{- range concat $set.template.spec.containers ($set.template.spec.initContainers | default list) }}
{{- range .volumeMounts }}
{{- if not (has .name $volumes) }}
{{- fail (printf "a container mounts the volume %s, and the pods have only %s" .name (join ", " $volumes)) }}
{{- end }}
{{- end }}
{{- end }}

{{- /* Kubernetes would refuse these, but only after Helm has changed the other objects. */}}
{{- $member := first $set.template.spec.containers }}
{{- $names := list }}
{{- range $set.template.spec.volumes }}{{ $names = append $names (print "volume " .name) }}{{ end }}
{{- range $member.volumeMounts }}{{ $names = append $names (print "mount path " .mountPath) }}{{ end }}
{{- range concat $set.template.spec.containers ($set.template.spec.initContainers | default list) }}{{ $names = append $names (print "container " .name) }}{{ end }}
{{- range $at, $name := $names }}
{{- if has $name (slice $names 0 $at) }}{{ fail (printf "the pods would have the %s twice: rename yours" $name) }}{{ end }}
{{- end }}

{{- $isProbed := and (include "etch.probes" .) (ne (int $v.containerPorts.metrics) (int $v.containerPorts.client)) }}
{{- range $variable := $member.env }}
{{- /* A sidecar may listen in the member's place. */}}
{{- range list (and $isProbed "metrics") (and (not $v.sidecars) "client") (and (not $v.sidecars) "peer") | compact }}
{{- $port := get $v.containerPorts . | int }}
{{- if and (eq $variable.name (printf "ETCD_LISTEN_%s_URLS" (upper .))) $variable.value (not (regexMatch (printf `:%d\b|\)(,|$)` $port) $variable.value)) }}
{{- fail (printf "%s lacks the port %d, which probes or Services use: set containerPorts.%s" $variable.name $port .) }}
{{- end }}
{{- end }}
{{- end }}

{{- /* Some versions of Bitnami's chart put these labels into the selectors, and this chart does not. */}}
{{- if not (or .Live.isVisible $v.selectorLabels) }}
{{- range $label, $value := pick (merge dict $v.podLabels $v.commonLabels) "app.kubernetes.io/name" "app.kubernetes.io/instance" }}
{{- if ne (tpl (toString $value) $) (get $set.selector.matchLabels $label) }}
{{- fail (printf "podLabels or commonLabels has %s, and a selector cannot change: set selectorLabels to spec.selector.matchLabels of the StatefulSet" $label) }}
{{- end }}
{{- end }}
{{- end }}
