{{- /* Refuses changes that would not take effect, or would cost the quorum or data. It renders nothing. */ -}}

{{- /* Takes a template of a claim. Gives what a user can set in it, spelled as one way. */ -}}
{{- define "etch.claimFacts" -}}
{{- $size := dig "spec" "resources" "requests" "storage" 0 . | toString }}
{{- $units := dict "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 "m" 0.001 }}
{{- $unit := regexFind "[A-Za-z]*$" $size }}
{{- $facts := dict "bytes" (mulf (trimSuffix $unit $size) (get $units $unit | default 1) | int64) }}
{{- range $name, $value := merge (pick .metadata "name" "labels" "annotations") (pick (.spec | default dict) "accessModes" "selector" "storageClassName") }}
{{- if or $value (kindIs "string" $value) }}{{ $_ := set $facts $name $value }}{{ end }}
{{- end }}
{{- toJson $facts }}
{{- end -}}

{{- include "etch.look" . }}
{{- $v := .Values }}
{{- $live := .Live }}
{{- $name := include "etch.fullname" . }}
{{- $namespace := include "etch.namespace" . }}
{{- $kubectl := printf "kubectl -n %s" $namespace }}
{{- $pods := int $v.replicaCount }}

{{- if and .Release.IsUpgrade $live.isVisible (not $live.set) (not $live.headless) }}
{{- $isRenamed := and (not (contains "/charts/" .Template.BasePath)) (not $live.record) }}
{{- $sets := $live.sets }}
{{- if ne $namespace .Release.Namespace }}{{ $sets = concat $sets ((lookup "apps/v1" "StatefulSet" .Release.Namespace "").items | default list) }}{{ end }}
{{- range $sets }}
{{- /* A parent may have this chart twice, under two aliases. */}}
{{- $alias := dig "metadata" "annotations" "etch/chart" "" . }}
{{- $labels := .metadata.labels | default dict }}
{{- $isEtcd := or (regexMatch "^etc[dh]-[0-9]" (get $labels "helm.sh/chart")) (eq (dig "spec" "selector" "matchLabels" "app.kubernetes.io/component" "" .) "etcd") }}
{{- $isSame := empty $alias | ternary (or $isEtcd (eq (get $labels "app.kubernetes.io/name") (include "etch.name" $))) (eq $alias (dir $.Template.BasePath)) }}
{{- $isRenamed = or $isRenamed (and $isSame (include "etch.isOwned" (list $ .))) }}
{{- end }}
{{- if $isRenamed }}
{{- fail (printf "the release has no StatefulSet %s/%s, and a new one would have no data: keep the alias, nameOverride, fullnameOverride and namespaceOverride as they were. To add a second cluster as a dependency, annotate the StatefulSet of the first with helm.sh/resource-policy=keep" $namespace $name) }}
{{- end }}
{{- end }}

{{- if and $live.isVisible (not $live.listed) }}
{{- $claim := printf "%s-snapshotter" $name | trunc 63 | trimSuffix "-" }}
{{- if include "etch.isOwned" (list . (lookup "v1" "PersistentVolumeClaim" $namespace $claim)) }}
{{- fail (printf "Helm would delete the claim with the snapshots: first run `%s annotate pvc %s helm.sh/resource-policy=keep`" $kubectl $claim) }}
{{- end }}
{{- end }}

{{- $generated := include "etch.generatedPeerSecret" . }}
{{- range $own, $given := dict $name $v.auth.rbac.existingSecret (print $name "-jwt-token") $v.auth.token.privateKey.existingSecret $generated $v.auth.peer.existingSecret }}
{{- if eq $own (tpl $given $) }}
{{- $secret := lookup "v1" "Secret" $namespace $own }}
{{- if and (include "etch.isOwned" (list $ $secret)) (regexMatch "^etc[dh]-[0-9]" (dig "metadata" "labels" "helm.sh/chart" "" $secret)) }}
{{- fail (printf "existingSecret names the chart's own Secret, which Helm would delete: first run `%s annotate secret %s helm.sh/resource-policy=keep`" $kubectl $own) }}
{{- end }}
{{- end }}
{{- end }}

{{- $old := $live.set.spec | default dict }}
{{- $new := (include "etch.setSpec" . | fromYaml).spec }}
{{- $claims := dict "old" "" "new" "" }}
{{- range $which, $spec := dict "old" $old "new" $new }}
{{- range $spec.volumeClaimTemplates }}{{ $_ := set $claims $which (print (get $claims $which) (include "etch.claimFacts" .)) }}{{ end }}
{{- end }}
{{- if and $live.mayFound $live.hasClaims $v.persistence.enabled }}
{{- $claim := lookup "v1" "PersistentVolumeClaim" $namespace (printf "data-%s-0" $name) }}
{{- $class := (first $new.volumeClaimTemplates).spec.storageClassName }}
{{- if or (and $claims.old (ne $claims.old $claims.new)) (and $class (not $claim.spec.volumeName) (ne $class (toString $claim.spec.storageClassName))) }}
{{- fail (printf "persistence cannot change claims that exist: if they have no data, first delete the StatefulSet %s and the claims data-%s-*" $name $name) }}
{{- end }}
{{- end }}

{{- /* Where the pods have root's password. */}}
{{- $secret := $name }}
{{- $key := "etcd-root-password" }}

{{- if and $live.set (not $live.mayFound) }}
{{- $container := first $new.template.spec.containers }}
{{- $env := dict }}
{{- range $container.env }}{{ $_ := set $env .name . }}{{ end }}

{{- if $live.isForeign }}
{{- if ne (int $old.replicas) $pods }}
{{- fail (printf "%s has %d pods: set replicaCount=%d for the move to etch, and change it afterwards" $name (int $old.replicas) (int $old.replicas)) }}
{{- end }}
{{- if eq $container.image $live.container.image }}
{{- fail (printf "%s is the image of the old chart: name etch's image" $container.image) }}
{{- end }}
{{- end }}
{{- if and (gt $pods 1) (not $v.readinessProbe.enabled) (or $live.isForeign (not (include "etch.hasDisk" .))) }}
{{- fail "set readinessProbe.enabled=true: without it, the next member is replaced before the last one has its data" }}
{{- end }}

{{- /* Kubernetes would refuse these, but only after Helm has changed the other objects. */}}
{{- if and (not $live.set.isOrphaned) (ne (hasKey $old.selector.matchLabels "app.kubernetes.io/component") $v.selectByComponent) }}
{{- fail (printf "the selector of %s cannot change: set selectByComponent=%t" $name (not $v.selectByComponent)) }}
{{- end }}
{{- $fixed := dict
  "selectorLabels" (list (toJson $old.selector.matchLabels) (toJson $new.selector.matchLabels))
  "podManagementPolicy" (list $old.podManagementPolicy $new.podManagementPolicy)
  "persistence and extraVolumeClaimTemplates" (list $claims.old $claims.new)
}}
{{- if $live.set.isOrphaned }}
{{- /* A new StatefulSet may differ, if it adopts the pods and their claims. */}}
{{- $fixed = dict "persistence.enabled" (list (($live.volumes.data).persistentVolumeClaim | empty | not | toString) (toString $v.persistence.enabled)) }}
{{- range $label, $value := $new.selector.matchLabels }}{{ $_ := set $fixed (print "the label " $label) (list (get $old.template.metadata.labels $label) $value) }}{{ end }}
{{- end }}
{{- $mounts := list }}
{{- range list $live.container $container }}
{{- $volume := "" }}
{{- range .volumeMounts }}{{ if eq (clean .mountPath) "/bitnami/etcd/data" }}{{ $volume = .name }}{{ end }}{{ end }}
{{- $mounts = append $mounts $volume }}
{{- end }}
{{- range $what, $pair := merge $fixed (dict
  "the volume at /bitnami/etcd/data" $mounts
  "ETCD_DATA_DIR" (list (dig "ETCD_DATA_DIR" "value" "" $live.env) $env.ETCD_DATA_DIR.value)
  "ETCD_WAL_DIR" (list (dig "ETCD_WAL_DIR" "value" "" $live.env) (dig "ETCD_WAL_DIR" "value" "" $env))
) }}
{{- if ne (first $pair | default "") (last $pair | default "") }}
{{- fail (printf "%s cannot change: %s has %s, and the values give %s" $what $name (first $pair | default "none") (last $pair | default "none")) }}
{{- end }}
{{- end }}

{{- $peers := dict }}
{{- $peerSecrets := dict "old" (dig "peer" "secret" "secretName" "" $live.volumes) "new" (include "etch.secrets" . | fromYaml).peer }}
{{- range $which, $variables := dict "old" $live.env "new" $env }}
{{- $url := regexReplaceAll "\\$\\(\\w+\\)" (dig "ETCD_INITIAL_ADVERTISE_PEER_URLS" "value" "" $variables) "POD" }}
{{- /* No other certificate has the CA of the generated one. */}}
{{- if eq (get $peerSecrets $which | toString) $generated }}{{ $url = print $url " with the chart's certificate" }}{{ end }}
{{- $_ := set $peers $which (print $url (empty $variables.ETCD_PEER_AUTO_TLS | ternary "" " with useAutoTLS")) }}
{{- end }}
{{- if and (ne $peers.old $peers.new) $pods $old.replicas (gt (max $pods $old.replicas) 1) }}
{{- $stop := include "etch.hasDisk" . | empty | ternary (printf "they have no volumes, so take a backup, delete them and their data with `%s delete statefulset %s`" $kubectl $name) "stop all with replicaCount=0" }}
{{- fail (printf "members at %s and at %s may not reach each other during a rollout: %s, and start them with the new values" $peers.old $peers.new $stop) }}
{{- end }}

{{- $secret = dig "password" "secret" "secretName" "" $live.volumes }}
{{- $key = dig "ETCD_AUTO_JOIN_PASSWORD_FILE" "value" (dig "ETCD_ROOT_PASSWORD_FILE" "value" "" $live.env) $live.env | base }}
{{- if $live.isForeign }}
{{- with dig "etcd-secrets" "projected" "sources" list $live.volumes }}{{ $secret = (first .).secret.name }}{{ end }}
{{- with dig "ETCD_ROOT_PASSWORD" "valueFrom" "secretKeyRef" dict $live.env }}{{ $secret = .name }}{{ $key = .key }}{{ end }}
{{- end }}
{{- $wanted := include "etch.hasPassword" . | empty | ternary "off" "on" }}
{{- if not (has $wanted (list (empty $secret | ternary "off" "on") (dig "metadata" "annotations" "etch/authentication" "" $live.set))) }}
{{- $steps := eq $wanted "on" | ternary "`etcdctl user add root` with the password of the values, `etcdctl auth enable`" "`etcdctl --user root auth disable`" }}
{{- fail (printf "values cannot turn authentication %s in a cluster that exists. Set auth.rbac.create=%t; or first run %s, and `%s annotate --overwrite statefulset %s etch/authentication=%s`" $wanted (eq $wanted "off") $steps $kubectl $name $wanted) }}
{{- end }}
{{- end }}

{{- if and $secret (not $live.mayFound) (or $live.set $live.hasClaims) (include "etch.hasPassword" .) }}
{{- $was := lookup "v1" "Secret" $namespace $secret | dig "data" $key "" | b64dec | trim }}
{{- $is := include "etch.password" . | b64dec | trim }}
{{- if and $was (not $is) }}
{{- fail (printf "the Secret %s is missing, or its key %s: first copy root's password there from the Secret %s" (include "etch.passwordSecret" .) (include "etch.passwordKey" .) $secret) }}
{{- else if and $was (ne $was $is) }}
{{- fail (printf "values cannot change root's password in a cluster that exists: run `etcdctl --user root user passwd root` unless root has the new password already, and put the new password into the key %s of the Secret %s" $key $secret) }}
{{- end }}
{{- end }}

{{- /* After `helm uninstall`, the Secret may have the only copy of the password that opens the volumes. */}}
{{- if and $live.mayFound $live.hasClaims (not $live.set) (include "etch.hasPassword" .) (not $v.auth.rbac.existingSecret) }}
{{- $kept := lookup "v1" "Secret" $namespace $name | dig "data" $key "" | b64dec | trim }}
{{- if and $kept (ne $kept (include "etch.password" . | b64dec | trim)) }}
{{- fail (printf "auth.rbac.rootPassword is not the password that was kept with the volumes: leave the value out. If the volumes are empty or have your password, first run `%s delete secret %s`" $kubectl $name) }}
{{- end }}
{{- end }}

{{- if and $live.isVisible (not $live.mayFound) }}{{ include "etch.checkQuorum" . }}{{ end }}
