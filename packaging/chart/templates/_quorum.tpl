{{/* Not empty if this upgrade leaves out pods that may be members. A hook then removes those members first. */}}
{{- define "etch.shrinks" -}}
{{- $pods := int .Values.replicaCount }}
{{- $hadPods := dig "spec" "replicas" 0 .Live.set | int }}
{{- /* Without volumes, the members have gone with their pods. */}}
{{- $hasMembers := and (not .Live.mayFound) (or $hadPods (include "etch.hasDisk" .)) }}
{{- if and $hasMembers $pods (lt $pods (max $hadPods .Live.listed)) }}true{{ end }}
{{- end -}}

{{/* Refuses to stop or replace pods that the quorum or the data depends on. */}}
{{- define "etch.checkQuorum" -}}
{{- $live := .Live }}
{{- $new := include (print .Template.BasePath "/statefulset.yaml") . | fromYaml }}
{{- $delete := printf "kubectl -n %s delete statefulset %s" $new.metadata.namespace $new.metadata.name }}
{{- $pods := int .Values.replicaCount }}
{{- $hadPods := dig "spec" "replicas" 0 $live.set | int }}
{{- $members := include "etch.members" . | int }}
{{- $hasDisk := include "etch.hasDisk" . }}
{{- /* Only voters are ready. They may not have left yet, although the list is short. */}}
{{- $ready := dig "status" "readyReplicas" 0 $live.set }}
{{- $voters := max $live.listed $ready }}
{{- $isChanged := ne (get $new.metadata.annotations "etch/template") (dig "metadata" "annotations" "etch/template" "" $live.set) }}

{{- /* The hook that removes the members needs a cluster that runs, and reaches it with the new values. */}}
{{- if include "etch.shrinks" . }}
{{- if not $hadPods }}
{{- fail (printf "the stopped cluster has %d members, and a member must leave before its pod goes: first start it with replicaCount=%d" $live.listed $live.listed) }}
{{- else if $isChanged }}
{{- fail (printf "an upgrade that removes pods cannot also change the pods: set replicaCount=%d in an upgrade of its own" $pods) }}
{{- end }}
{{- end }}

{{- if and (ne .Values.podManagementPolicy "Parallel") (gt $members 1) (not (and $pods $hadPods)) (or $pods $hadPods) }}
{{- fail (printf "with OrderedReady a stopped cluster never starts, as its first pod waits for the others: run `%s --cascade=orphan`, and set podManagementPolicy=Parallel" $delete) }}
{{- end }}

{{- if and $isChanged $pods (gt $hadPods 2) (not $live.mayFound) (ne (toString .Values.updateStrategy.type) "OnDelete") }}
{{- /* A rollout replaces the last pod at once, whether or not those before it are ready. */}}
{{- $down := list }}
{{- range until $hadPods }}
{{- $name := print $new.metadata.name "-" . }}
{{- $down = append $down $name }}
{{- range lookup "v1" "Pod" $new.metadata.namespace $name | dig "status" "conditions" list }}
{{- if and (eq .type "Ready") (eq .status "True") }}{{ $down = without $down $name }}{{ end }}
{{- end }}
{{- end }}
{{- if and (not (has (print $new.metadata.name "-" (sub $hadPods 1)) $down)) (le (mul 2 (sub $hadPods (add1 (len $down)))) $hadPods) }}
{{- fail (printf "while %s is not ready, a rollout would cost the quorum: wait, or set updateStrategy.type=OnDelete and delete that pod first" (join ", " $down)) }}
{{- end }}
{{- end }}

{{- if and $live.hasClaims $live.headless (not (or $live.set $live.mayFound $hasDisk)) }}
{{- fail (printf "the claims data-%s-* may have the cluster's data: set persistence.enabled=true, or delete them" $new.metadata.name) }}
{{- end }}

{{- if and $hadPods (not $hasDisk) }}
{{- $discard := printf "If the data may go, first run `%s`" $delete }}
{{- if not $pods }}
{{- fail (printf "without volumes, replicaCount=0 deletes all data. %s" $discard) }}
{{- else if or (not $isChanged) (eq (max $pods $hadPods) 1) (eq (toString .Values.updateStrategy.type) "OnDelete") }}
{{- else if and (not $ready) (gt $hadPods 1) }}
{{- fail (printf "no pod is ready, so a rollout would stop, and without volumes the pods may have the only data: see `etcdctl cluster status`. %s" $discard) }}
{{- else if or (eq $members 2) (and (eq $members 1) (gt $voters 1)) }}
{{- fail "without volumes, fewer than three members lose their quorum when a pod is replaced: make this change with three, and shrink afterwards" }}
{{- end }}
{{- end }}
{{- end -}}
