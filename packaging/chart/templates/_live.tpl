{{/* What the release has in Kubernetes now. `helm template` sees none of it. */}}

{{/*
Sets .Live, once, so that all templates decide on the same facts:
  isVisible       whether `lookup` works
  sets, set       the StatefulSets of the namespace, and that of the members
  pod, container  the spec of its pods, and their first container
  env, volumes    their variables and volumes, by name
  isForeign       whether another chart has made it
  headless        the headless Service
  listed          the length of the list of members
  hasClaims       whether the first pod's claim exists
  record          the data of the founding's record
  mayFound        whether the release has never had a cluster
*/}}
{{- define "etch.look" -}}
{{- if not .Live }}
{{- $namespace := include "etch.namespace" . }}
{{- $name := include "etch.fullname" . }}
{{- $sets := lookup "apps/v1" "StatefulSet" $namespace "" }}
{{- $set := dict }}
{{- range $sets.items }}{{ if eq .metadata.name $name }}{{ $set = . }}{{ end }}{{ end }}
{{- $pod := dig "spec" "template" "spec" dict $set }}
{{- $container := dig "containers" (list dict) $pod | first }}
{{- $env := dict }}
{{- range $container.env }}{{ $_ := set $env .name . }}{{ end }}
{{- $volumes := dict }}
{{- range $pod.volumes }}{{ $_ := set $volumes .name . }}{{ end }}
{{- $_ := set . "Live" (dict
  "isVisible" (not (empty $sets))
  "sets" ($sets.items | default list)
  "set" $set
  "pod" $pod
  "container" $container
  "env" $env
  "volumes" $volumes
  "isForeign" (and (not (empty $set)) (not $env.ETCD_AUTO_JOIN_FILE))
  "headless" (lookup "v1" "Service" $namespace (include "etch.headless" .))
  "listed" (lookup "v1" "ConfigMap" $namespace (print $name "-members") | dig "data" "list" "" | splitList "\n" | compact | len)
  "hasClaims" (lookup "v1" "PersistentVolumeClaim" $namespace (printf "data-%s-0" $name) | empty | not)
  "record" (lookup "v1" "ConfigMap" $namespace (print $name "-founding") | dig "data" dict)
) }}
{{- $_ := set .Live "mayFound" (include "etch.mayFound" . | empty | not) }}
{{- end }}
{{- end -}}

{{/* Empty volumes look the same on the first day and after a total loss, so a doubt counts as a cluster. */}}
{{- define "etch.mayFound" -}}
{{- $live := .Live }}
{{- if .Release.IsInstall }}true
{{- else if or (not $live.isVisible) $live.record.closed $live.isForeign (dig "status" "readyReplicas" 0 $live.set) }}
{{- else if eq (toString $live.record.job) "none" }}
{{- /* Pods without volumes found the cluster themselves, so one that runs may have the last copy of the data. */}}
{{- $runs := false }}
{{- if $live.volumes.data }}
{{- range until (int $live.set.spec.replicas) }}
{{- $pod := lookup "v1" "Pod" $live.set.metadata.namespace (print $live.set.metadata.name "-" .) }}
{{- $runs = or $runs (ne (dig "status" "phase" "Pending" $pod) "Pending") }}
{{- end }}
{{- end }}
{{- if not $runs }}true{{ end }}
{{- else }}
{{- /* Earlier versions of the chart kept no record, but their Job tells. */}}
{{- $job := dict }}
{{- $pattern := printf "^%s$" ($live.record.job | default (include "etch.jobName" (list . "init-[0-9a-f]{8}"))) }}
{{- range (lookup "batch/v1" "Job" (include "etch.namespace" .) "").items }}
{{- if regexMatch $pattern .metadata.name }}{{ $job = . }}{{ end }}
{{- end }}
{{- if $job }}{{ if not (dig "status" "succeeded" 0 $job) }}true{{ end }}
{{- else if not (or $live.set $live.headless $live.hasClaims) }}true
{{- end }}
{{- end }}
{{- end -}}

{{/* Takes the root and an object. Not empty if Helm deletes the object once the chart's own templates leave it out. */}}
{{- define "etch.isOwned" -}}
{{- $root := first . }}
{{- $object := last . }}
{{- $annotations := dig "metadata" "annotations" dict $object }}
{{- $isOwned := and (eq (get $annotations "meta.helm.sh/release-name") $root.Release.Name) (ne (get $annotations "helm.sh/resource-policy") "keep") }}
{{- range $root.Values.extraDeploy }}
{{- range tpl (kindIs "string" . | ternary . (toYaml .)) $root | splitList "\n---" }}
{{- $extra := fromYaml . }}
{{- if and $isOwned (eq (toString $extra.kind) $object.kind) (eq (dig "metadata" "name" "" $extra) $object.metadata.name) }}{{ $isOwned = false }}{{ end }}
{{- end }}
{{- end }}
{{- if $isOwned }}true{{ end }}
{{- end -}}
