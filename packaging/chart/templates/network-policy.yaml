{{- /* The policies that the values `networkPolicy` ask for. They take the place of peer-policy.yaml. */ -}}

{{- /* A new policy opens a namespace that denies by default, and a deleted one closes it. So the default is what exists. */ -}}
{{- define "etch.wantsFullPolicy" -}}
{{- $given := .Values.networkPolicy | default dict }}
{{- if not (kindIs "invalid" $given.enabled) }}{{ if $given.enabled }}true{{ end }}
{{- else if has false (list $given.allowExternal $given.allowExternalEgress) }}true
{{- else if .Live.headless }}
{{- include "etch.isOwned" (list . (lookup "networking.k8s.io/v1" "NetworkPolicy" (include "etch.namespace" .) (include "etch.fullname" .))) }}
{{- end }}
{{- end -}}

{{- include "etch.look" . }}
{{- $v := .Values }}
{{- $given := dict }}
{{- range $name, $value := $v.networkPolicy }}{{ if not (kindIs "invalid" $value) }}{{ $_ := set $given $name $value }}{{ end }}{{ end }}
{{- $isOpen := dig "allowExternal" true $given }}
{{- $old := dict }}
{{- if and (dig "enabled" true $given) .Live.headless }}
{{- $old = lookup "networking.k8s.io/v1" "NetworkPolicy" (include "etch.namespace" .) (include "etch.fullname" .) }}
{{- end }}
{{- $isWanted := include "etch.wantsFullPolicy" . }}
{{- /* Policies add up, so one that admits everybody would undo the user's. */}}
{{- $other := and $isWanted (include "etch.otherPolicy" .) }}
{{- $isTaken := and (eq (toString $other) (include "etch.fullname" .)) (not (include "etch.isOwned" (list . $old))) }}
{{- $extras := list }}
{{- range .Live.extras }}{{ if eq .kind "NetworkPolicy" }}{{ $extras = append $extras . }}{{ end }}{{ end }}
{{- $wasClosed := dig "spec" "ingress" (list dict) $old | first | dig "from" list }}
{{- if and $isWanted (not $other) $extras $wasClosed $isOpen }}
{{- fail "the chart's NetworkPolicy would admit those that yours keeps out: set networkPolicy.enabled or networkPolicy.allowExternal to false" }}
{{- end }}
{{- with and ($v.readReplicas).count (or (not $isWanted) $isOpen) (include "etch.otherPolicy" .) }}
{{- $labels := merge (include "etch.replicaSelector" $ | fromYaml) $v.podLabels $v.commonLabels }}
{{- $isCovered := false }}
{{- range concat $extras ((lookup "networking.k8s.io/v1" "NetworkPolicy" (include "etch.namespace" $) "").items | default list) }}
{{- $isCovered = or $isCovered (include "etch.selects" (list . $labels)) }}
{{- end }}
{{- if not $isCovered }}
{{- fail (printf "the replicas would admit those that the NetworkPolicy %s keeps from the members: add one for app.kubernetes.io/name=%s" . (get $labels "app.kubernetes.io/name")) }}
{{- end }}
{{- end }}
{{- if and $isTaken (not $isOpen) }}
{{- fail (printf "your NetworkPolicy %s has the name of the chart's: rename it, or set networkPolicy.enabled=false" $other) }}
{{- else if and $other $isOpen }}
{{- if not (and (or .Live.isVisible $isTaken) (dig "allowExternalEgress" true $given)) }}
{{- fail (printf "the chart's NetworkPolicy would admit those that %s keeps out: set networkPolicy.enabled or networkPolicy.allowExternal to false" $other) }}
{{- end }}
{{- else if $isWanted }}
{{- $members := dict "podSelector" (dict "matchLabels" (include "etch.selector" . | fromYaml)) }}
{{- $jobs := dict "podSelector" (dict "matchLabels" (include "etch.jobSelector" . | fromYaml)) }}
{{- $replicas := dict "podSelector" (dict "matchLabels" (include "etch.replicaSelector" . | fromYaml)) }}
{{- $ports := list (dict "port" (int $v.containerPorts.client)) }}
{{- /* Pods keep their port until the rollout reaches them. */}}
{{- range .Live.container.ports }}{{ if eq (toString .name) "client" }}{{ $ports = append $ports (dict "port" (int .containerPort)) | uniq }}{{ end }}{{ end }}

{{- $egress := list dict }}
{{- $types := "[Ingress, Egress]" }}
{{- if and (not (hasKey $given "allowExternalEgress")) (or $other (and $old (not (has "Egress" $old.spec.policyTypes)))) }}
{{- $egress = list }}
{{- $types = "[Ingress]" }}
{{- else if not (dig "allowExternalEgress" (or (not $old) (has dict (dig "spec" "egress" list $old))) $given) }}
{{- $dns := list (dict "port" 53 "protocol" "UDP") (dict "port" 53 "protocol" "TCP") }}
{{- $egress = concat (list (dict "ports" $dns) (dict "ports" (append $ports (dict "port" (int $v.containerPorts.peer))) "to" (list $members))) (dig "extraEgress" list $given) }}
{{- end }}

{{- $rule := dict "ports" $ports }}
{{- if not $isOpen }}
{{- $from := list $members $jobs (dict "podSelector" (dict "matchLabels" (dict (printf "%s-client" (include "etch.fullname" .)) "true"))) }}
{{- if ($v.readReplicas).count }}{{ $from = append $from $replicas }}{{ end }}
{{- if $given.ingressNSMatchLabels }}
{{- $others := dict }}
{{- range $field, $labels := dict "namespaceSelector" $given.ingressNSMatchLabels "podSelector" $given.ingressNSPodMatchLabels }}
{{- range $name, $value := $labels }}{{ $_ := merge $others (dict $field (dict "matchLabels" (dict $name (toString $value)))) }}{{ end }}
{{- end }}
{{- $from = append $from $others }}
{{- end }}
{{- $_ := set $rule "from" $from }}
{{- end }}
{{- $ingress := concat (list $rule (include "etch.peerRule" . | fromJson)) (dig "extraIngress" list $given) }}
{{- if or $v.metrics.enabled $v.metrics.serviceMonitor.enabled }}
{{- $ingress = append $ingress (dict "ports" (list (dict "port" $v.containerPorts.metrics))) }}
{{- end }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "etch.metadata" (dict "root" .) | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{- include "etch.serviceSelector" . | nindent 6 }}
  policyTypes: {{ $types }}
  {{- include "etch.fields" (list . (dict "ingress" $ingress "egress" $egress)) | indent 2 }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "etch.metadata" (dict "root" . "name" (printf "%s-jobs" (include "etch.fullname" .))) | nindent 2 }}
spec:
  policyTypes: {{ $types }}
  {{- include "etch.fields" (list . (merge (dict "egress" $egress) $jobs)) | indent 2 }}
{{- if ($v.readReplicas).count }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "etch.metadata" (dict "root" . "name" (include "etch.jobName" (list . "replicas"))) | nindent 2 }}
spec:
  policyTypes: {{ $types }}
  {{- include "etch.fields" (list . (merge (dict "ingress" $ingress "egress" $egress) $replicas)) | indent 2 }}
{{- end }}
{{- end }}
