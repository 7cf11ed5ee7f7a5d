{{/* What the release has in Kubernetes now. `helm template` sees none of it. */}}

{{/*
Sets .Live, once, so that all templates decide on the same facts:
  isVisible       whether `lookup` works
  sets, set       the StatefulSets of the namespace, and that of the members; `set.isOrphaned` if only its pods are left
  pod, container  the spec of its pods, and their first container
  env, volumes    their variables and volumes, by name
  isForeign       whether another chart has made it
  headless        the headless Service
  listed          the length of the list of members
  extras          the objects of extraDeploy
  hasClaims       whether the first pod's claim exists
  record          the data of the founding's record
  mayFound        whether the release has never had a cluster
  tls             auth.client and auth.peer, with the defaults of _defaults.tpl
  compacts        whether the release has the default of automatic compaction
*/}}
{{- define "etch.look" -}}
{{- if not .Live }}
{{- $namespace := include "etch.namespace" . }}
{{- $name := include "etch.fullname" . }}
{{- $sets := lookup "apps/v1" "StatefulSet" $namespace "" }}
{{- $set := dict }}
{{- range $sets.items }}{{ if eq .metadata.name $name }}{{ $set = . }}{{ end }}{{ end }}
{{- $headless := lookup "v1" "Service" $namespace (include "etch.headless" .) }}
{{- if and $headless (not $set) }}{{ $set = include "etch.orphans" (list $name $headless) | fromJson }}{{ end }}
{{- $members := lookup "v1" "ConfigMap" $namespace (print $name "-members") }}
{{- $listed := dig "data" "list" "" $members | splitList "\n" | compact | len }}
{{- $pod := dig "spec" "template" "spec" dict $set }}
{{- $container := dig "containers" (list dict) $pod | first }}
{{- range $pod.containers }}{{ if eq .name "etcd" }}{{ $container = . }}{{ end }}{{ end }}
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
  "headless" $headless
  "listed" $listed
  "extras" list
  "tls" (pick .Values.auth "client" "peer" | deepCopy)
  "hasClaims" (lookup "v1" "PersistentVolumeClaim" $namespace (printf "data-%s-0" $name) | empty | not)
  "record" (lookup "v1" "ConfigMap" $namespace (print $name "-founding") | dig "data" dict)
) }}
{{- $_ := set .Live "mayFound" (include "etch.mayFound" . | empty | not) }}
{{- include "etch.chooseDefaults" . }}
{{- range .Values.extraDeploy }}
{{- range tpl (kindIs "string" . | ternary . (toYaml .)) $ | splitList "\n---" }}
{{- $_ := set $.Live "extras" (append $.Live.extras (merge (dict "kind" "") (fromYaml .))) }}
{{- end }}
{{- end }}
{{- end }}
{{- end -}}

{{/* Takes a name and the headless Service. Gives as JSON what pods tell of a StatefulSet that was deleted without them. */}}
{{- define "etch.orphans" -}}
{{- $service := last . }}
{{- $pods := list }}
{{- $ready := 0 }}
{{- range (lookup "v1" "Pod" $service.metadata.namespace "").items }}
{{- if and (regexMatch (printf "^%s-[0-9]+$" (first $)) .metadata.name) (not .metadata.ownerReferences) (not .metadata.deletionTimestamp) }}
{{- $pods = append $pods . }}
{{- range .status.conditions }}{{ if and (eq .type "Ready") (eq .status "True") }}{{ $ready = add1 $ready }}{{ end }}{{ end }}
{{- end }}
{{- end }}
{{- empty $pods | ternary dict (dict
  "isOrphaned" true
  "metadata" (dict "name" (first .) "namespace" $service.metadata.namespace)
  "spec" (dict "replicas" (len $pods) "template" (first $pods) "selector" (dict "matchLabels" $service.spec.selector))
  "status" (dict "readyReplicas" $ready)
) | toJson }}
{{- end -}}

{{/* Empty volumes look the same on the first day and after a total loss, so a doubt counts as a cluster. */}}
{{- define "etch.mayFound" -}}
{{- $live := .Live }}
{{- if .Release.IsInstall }}true
{{- else if or (not $live.isVisible) $live.record.closed $live.isForeign (dig "status" "readyReplicas" 0 $live.set) }}
{{- else if eq (toString $live.record.job) "none" }}
{{- /* Pods without volumes create the cluster themselves, so one that runs may have the last copy of the data. */}}
{{- $runs := false }}
{{- if hasKey ($live.volumes.data | default dict) "emptyDir" }}
{{- range until (int $live.set.spec.replicas) }}
{{- $pod := lookup "v1" "Pod" $live.set.metadata.namespace (print $live.set.metadata.name "-" .) }}
{{- $runs = or $runs (ne (dig "status" "phase" "Pending" $pod) "Pending") }}
{{- end }}
{{- end }}
{{- if not $runs }}true{{ end }}
{{- else }}
{{- /* The Job tells even without a record, which is missing if its hook has not run. */}}
{{- $job := dict }}
{{- $pattern := printf "^%s$" ($live.record.job | default (include "etch.jobName" (list . "init-[0-9a-f]+"))) }}
{{- range (lookup "batch/v1" "Job" (include "etch.namespace" .) "").items }}
{{- if regexMatch $pattern .metadata.name }}{{ $job = . }}{{ end }}
{{- end }}
{{- if $job }}{{ if not (dig "status" "succeeded" 0 $job) }}true{{ end }}
{{- else if $live.set }}
{{- /* A dependency that is enabled is like an installation. One that Kubernetes has rejected has had no pod. */}}
{{- else if or (not $live.headless) (and $live.record (not $live.hasClaims)) }}true
{{- end }}
{{- end }}
{{- end -}}

{{/* Takes the root and an object. Not empty if Helm deletes the object once the chart's own templates leave it out. */}}
{{- define "etch.isOwned" -}}
{{- $root := first . }}
{{- $object := last . }}
{{- $annotations := dig "metadata" "annotations" dict $object }}
{{- $isOwned := and (eq (get $annotations "meta.helm.sh/release-name") $root.Release.Name) (ne (get $annotations "helm.sh/resource-policy") "keep") }}
{{- range $root.Live.extras }}
{{- if and $isOwned (eq .kind $object.kind) (eq (dig "metadata" "name" "" .) $object.metadata.name) }}{{ $isOwned = false }}{{ end }}
{{- end }}
{{- if $isOwned }}true{{ end }}
{{- end -}}

{{/* Takes a NetworkPolicy and the labels of a pod. Not empty if the policy selects that pod. */}}
{{- define "etch.selects" -}}
{{- $selector := ((first .).spec).podSelector }}
{{- $labels := last . }}
{{- $selects := true }}
{{- range $label, $value := ($selector).matchLabels }}{{ $selects = and $selects (eq (get $labels $label) $value) }}{{ end }}
{{- range ($selector).matchExpressions }}
{{- $isFound := and (hasKey $labels .key) (or (empty .values) (has (get $labels .key) .values)) }}
{{- $selects = and $selects (eq $isFound (has .operator (list "In" "Exists"))) }}
{{- end }}
{{- if $selects }}true{{ end }}
{{- end -}}

{{/* The name of a NetworkPolicy of the user's that may select the members, unless the chart has its own already. */}}
{{- define "etch.otherPolicy" -}}
{{- $name := include "etch.fullname" . }}
{{- $policies := list }}
{{- if .Live.headless }}{{ $policies = (lookup "networking.k8s.io/v1" "NetworkPolicy" (include "etch.namespace" .) "").items | default list }}{{ end }}
{{- $hasOwn := false }}
{{- range $policies }}
{{- /* One with the members' name may be from an earlier extraDeploy. This chart's own comes with that of the Jobs. */}}
{{- if and (eq .metadata.name ($.Live.isForeign | ternary $name (print $name "-jobs"))) (include "etch.isOwned" (list $ .)) }}{{ $hasOwn = true }}{{ end }}
{{- end }}
{{- range .Live.extras }}{{ if and (eq .kind "NetworkPolicy") (eq .metadata.name $name) }}{{ $hasOwn = false }}{{ end }}{{ end }}
{{- $labels := (include "etch.setSpec" . | fromYaml).spec.template.metadata.labels }}
{{- $other := "" }}
{{- range concat (.Live.mayFound | ternary list $policies) .Live.extras }}
{{- if and (eq .kind "NetworkPolicy") (not $hasOwn) (ne .metadata.name (include "etch.peerPolicy" $)) }}
{{- if or (eq .metadata.name $name) (and (include "etch.selects" (list . $labels)) (not $other)) }}{{ $other = .metadata.name }}{{ end }}
{{- end }}
{{- end }}
{{- $other }}
{{- end -}}

{{/* Not empty if the certificate for clients is known to lack the names that a Job dials. DER has names as plain text. */}}
{{- define "etch.lacksJobNames" -}}
{{- with (include "etch.secrets" . | fromYaml).client }}
{{- $pem := lookup "v1" "Secret" (include "etch.namespace" $) . | dig "data" $.Values.auth.client.certFilename "" | b64dec }}
{{- $der := regexReplaceAll "^CERTIFICATE-+|\\s" (regexFind "CERTIFICATE-----[^-]+" $pem) "" | b64dec }}
{{- $service := (include "etch.serviceURL" $ | urlParse).hostname }}
{{- if and $der (not (contains (print "." (include "etch.domain" $)) $der)) (not (and $.Values.service.enabled (contains $service $der))) }}true{{ end }}
{{- end }}
{{- end -}}
